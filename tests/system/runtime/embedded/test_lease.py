"""Commands start the servers that they need, share them, and leave none running."""

import asyncio
import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.connect import wait_until_stopped
from countermand.runtime.embedded.endpoints import NEEDS_STORAGE, EmbeddedServerError, socket_path, supervisor_pid
from countermand.settings import Settings
from tests.support.commands import Commands, Running


async def test_commands_share_servers_that_stop_after_the_last_command_even_if_it_is_killed(tmp_path: Path) -> None:
    folder = tmp_path / ("a-state-folder-whose-path-is-longer-than-that-of-a-socket-may-be-" * 2)
    commands = Commands(folder)
    assert socket_path(folder).parent != folder

    holder = await commands.start("worker", "--json")
    quick = await commands.run("saga", "list", "--json")
    assert (quick.code, quick.out) == (0, "[]\n")
    assert holder.stdout is not None
    assert b"serving" in await holder.stdout.readline()
    supervisor = supervisor_pid(folder)
    assert (await commands.run("saga", "list", "--json")).code == 0
    assert supervisor_pid(folder) == supervisor
    assert (folder / "logs" / "supervisor.log").read_text().count("namespace ") == 1

    holder.kill()
    await holder.communicate()
    await wait_until_stopped(folder)
    assert not socket_path(folder).exists()


async def test_a_command_that_starts_while_the_servers_stop_gets_new_ones(tmp_path: Path) -> None:
    settings = Settings(state_folder=tmp_path)
    async with use_servers(settings) as first:
        supervisor = supervisor_pid(tmp_path)
    assert supervisor
    os.kill(supervisor, signal.SIGTERM)

    async with use_servers(settings) as second:
        assert second != first
        assert await connect(second)
    assert (await Commands(tmp_path).run("down")).code == 0


async def test_an_application_gets_only_the_storage_and_keeps_it_if_the_workers_fail(tmp_path: Path) -> None:
    settings = Settings(state_folder=tmp_path, model_prices=tmp_path / "missing.yaml")

    async with use_servers(settings, needs=NEEDS_STORAGE) as endpoints:
        assert {log.stem for log in (tmp_path / "logs").iterdir()} == {"supervisor", "temporal", "valkey"}
        with pytest.raises(EmbeddedServerError, match="worker exited on start"):
            async with use_servers(settings):
                pass
        assert await connect(endpoints)

    await wait_until_stopped(tmp_path)


async def test_commands_that_only_read_start_no_worker_and_wait_for_each_other(commands: Commands) -> None:
    listings = await asyncio.gather(*(commands.run("saga", "list") for _ in range(2)))

    assert [(ran.code, ran.out, ran.err) for ran in listings] == [(0, "No sagas found.\n", "")] * 2
    assert [log.name for log in (commands.folder / "logs").iterdir()] == ["temporal.log"]
    assert supervisor_pid(commands.folder) is None


async def test_a_configured_address_takes_precedence_over_an_embedded_one(shared: Commands, running: Running) -> None:
    settings = Settings(state_folder=shared.folder, world_url="http://127.0.0.1:1")

    async with use_servers(settings) as endpoints:
        assert endpoints == running.endpoints.model_copy(update={"world_url": "http://127.0.0.1:1"})


async def test_running_servers_with_another_namespace_are_rejected(shared: Commands, running: Running) -> None:
    ran = await replace(shared, environment={"COUNTERMAND_NAMESPACE": "other"}).run("saga", "list")

    assert ran.code == 1
    assert ran.err == (
        f"error: the embedded servers use the namespace {running.endpoints.namespace!r}, not 'other': "
        "stop them first (countermand down)\n"
    )


async def test_ports_that_differ_from_those_of_running_servers_are_rejected(shared: Commands, running: Running) -> None:
    own = running.endpoints.redis_url.rpartition(":")[2].partition("/")[0]

    other = await shared.run("up", "--redis-port", "1")
    same = await shared.run("up", "--redis-port", own)

    assert (other.code, other.out) == (1, "")
    assert other.err == (
        f"error: --redis-port 1: the servers already run on port {own}: stop them first (countermand down)\n"
    )
    assert (same.code, same.err) == (0, "")


async def test_a_worker_stops_cleanly_on_sigterm(shared: Commands, running: Running) -> None:
    elsewhere = replace(shared, environment={"COUNTERMAND_TEMPORAL_HOST": running.endpoints.temporal_host})
    worker = await elsewhere.start("worker", "--task-queue", "other")
    assert worker.stdout is not None
    ready = await worker.stdout.readline()
    assert ready.decode().startswith(f"ready: serving other at {running.endpoints.temporal_host}; ")

    worker.terminate()
    _, err = await worker.communicate()
    assert (worker.returncode, err) == (0, b"")


@pytest.mark.usefixtures("running")
async def test_a_worker_that_waits_for_its_server_stops_on_sigterm(shared: Commands) -> None:
    asked = asyncio.Event()

    async def say_nothing(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asked.set()
        await reader.read()
        writer.close()

    async with await asyncio.start_server(say_nothing, "127.0.0.1", 0) as silent:
        host, port = silent.sockets[0].getsockname()
        worker = await replace(shared, environment={"COUNTERMAND_TEMPORAL_HOST": f"{host}:{port}"}).start("worker")
        await asked.wait()
        worker.terminate()
        _, err = await worker.communicate()

    assert (worker.returncode, err) == (0, b"")


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        (
            {"COUNTERMAND_TEMPORAL_HOST": "127.0.0.1:1"},
            "Temporal does not respond at 127.0.0.1:1: start it, or set COUNTERMAND_TEMPORAL_HOST",
        ),
        (
            {"COUNTERMAND_TEMPORAL_HOST": "127.0.0.1:1", "TEMPORAL_PROFILE": "unwritten"},
            "Temporal's standard settings (TEMPORAL_*) are invalid: Profile 'unwritten' not found",
        ),
    ],
)
async def test_an_unreachable_configured_server_is_a_one_line_error(
    commands: Commands, environment: dict[str, str], message: str
) -> None:
    ran = await replace(commands, environment=environment).run("saga", "list")

    assert (ran.code, ran.err) == (1, f"error: {message}\n")
    assert not commands.folder.exists()


async def test_a_missing_namespace_is_a_one_line_error(shared: Commands, running: Running) -> None:
    host = running.endpoints.temporal_host
    environment = {"COUNTERMAND_TEMPORAL_HOST": host, "COUNTERMAND_NAMESPACE": "other"}
    ran = await replace(shared, environment=environment).run("saga", "list")

    assert ran.err == (
        f"error: Temporal at {host} has no namespace 'other': create it with `temporal operator namespace create "
        f"-n other --retention 7d --address {host}`, or set COUNTERMAND_NAMESPACE\n"
    )
