"""A test that starts every kind of server and never ends. Only ``test_death_watch`` runs it, and kills it."""

import asyncio
from pathlib import Path

from temporalio.client import Client
from temporalio.testing import WorkflowEnvironment

from countermand.runtime.embedded.servers import run_servers, valkey
from tests.support.commands import Commands
from tests.support.servers.postgres import serve_postgresql
from tests.support.servers.redis_servers import RedisServer, free_ports, redis_program
from tests.support.servers.world_process import world_process

STARTED = "all servers run"


async def test_that_is_killed(temporal_local: Client, temporal_skipping: WorkflowEnvironment, tmp_path: Path) -> None:
    del temporal_local, temporal_skipping
    (tmp_path / "logs").mkdir()
    with RedisServer(redis_program(), tmp_path), world_process("--db", tmp_path / "world.db"):
        async with serve_postgresql(), run_servers(valkey(free_ports(), tmp_path)):
            command = await Commands(tmp_path / "state", cold=True).start("world", "serve", "--port", "0")
            assert command.stdout
            assert await command.stdout.readline()
            print(STARTED, flush=True)  # noqa: T201 - test_death_watch waits for this line
            await asyncio.Event().wait()
