"""The services of compose.yaml, run as processes of this machine."""

import asyncio
import json
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from pathlib import Path

import httpx2
import psycopg
import pytest
from psycopg import sql
from temporalio.client import Client

from countermand.testing.waiting import until
from order_desk.testing import WorldUnderTest
from tests.support.servers.compose_services import METRICS_PORT, ROOT, Machine
from tests.support.servers.postgres import USER, dsn, postgresql_program, serve_postgresql
from tests.support.servers.redis_servers import RedisServer, free_port, valkey_program
from tests.unit.deploy.test_compose import COMPOSITION, SERVICES, metrics_of_the_dashboard

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"


def create_secrets(folder: Path) -> None:
    subprocess.run([sys.executable, ROOT / "deploy" / "make_secrets.py", folder], check=True, capture_output=True)


def prepare_database(port: int, machine: Machine) -> None:
    """Run PostgreSQL's initial script, and require passwords from then on, as its image does."""
    script = machine.folder / "postgresql.sql"
    script.write_text(machine.here((ROOT / "deploy" / "postgresql.sql").read_text("utf-8")))
    subprocess.run([postgresql_program("psql"), "-Xq", "-v", "ON_ERROR_STOP=1", "-f", script, dsn(port)], check=True)
    with psycopg.connect(dsn(port), autocommit=True) as connection:
        (rules,) = connection.execute("SHOW hba_file").fetchone() or ("",)
        lines = f"VALUES ('host all {USER} all trust'), ('host all all all scram-sha-256')"
        connection.execute(sql.SQL("COPY ({}) TO {}").format(sql.SQL(lines), sql.Literal(rules)))
        connection.execute("SELECT pg_reload_conf()")


async def run_job(name: str, machine: Machine) -> None:
    """Run a service of Temporal's image to completion."""
    service = SERVICES[name]
    environment = {variable: machine.here(value) for variable, value in service.environment.items()}
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    job = await asyncio.create_subprocess_exec(*service.command, env={"PATH": path, **environment})
    assert await job.wait() == 0


@pytest.fixture
async def machine(temporal_local: Client, tmp_path: Path) -> AsyncGenerator[Machine]:
    """PostgreSQL, Redis and Temporal, prepared as by compose.yaml's jobs."""
    secrets = tmp_path / "secrets"
    (tmp_path / "state").mkdir(mode=0o700)
    create_secrets(secrets)
    assert {file.name for file in secrets.iterdir()} == COMPOSITION.secrets.keys() | {"admin_token"}
    redis, world = free_port(), free_port()
    async with serve_postgresql() as port:
        places = {
            "/run/secrets": str(secrets),
            "/var/lib/countermand": str(tmp_path / "state"),
            "0.0.0.0": "127.0.0.1",
            "postgresql:5432": f"127.0.0.1:{port}",
            "redis:6379": f"127.0.0.1:{redis}",
            "temporal:7233": temporal_local.service_client.config.target_host,
            "world:8700": f"127.0.0.1:{world}",
            "8700": str(world),
            "8720": str(free_port()),
            "8710": str(free_port()),
        }
        machine = Machine(tmp_path, places)
        for file in secrets.iterdir():
            file.write_text(machine.here(file.read_text()))
        prepare_database(port, machine)
        options = [machine.here(option) for option in SERVICES["redis"].command[1:]]
        with RedisServer(valkey_program(), tmp_path, options, port=redis):
            await run_job("temporal-namespace", machine)
            setup = await machine.commands(SERVICES["setup"]).run(*SERVICES["setup"].command)
            assert (setup.code, setup.err) == (0, "")
            yield machine


async def test_an_order_is_placed_although_one_of_two_workers_is_lost(machine: Machine, temporal_local: Client) -> None:
    client = await Client.connect(
        temporal_local.service_client.config.target_host,
        namespace=SERVICES["temporal-namespace"].environment["TEMPORAL_NAMESPACE"],
    )
    replicas = [machine.replica() for _ in range(2)]
    async with AsyncExitStack() as running:
        _, _, _, *workers = await asyncio.gather(
            running.enter_async_context(machine.run(SERVICES["world"])),
            running.enter_async_context(machine.run(SERVICES["mcp"])),
            running.enter_async_context(machine.run(SERVICES["web"])),
            *(running.enter_async_context(replica.run(SERVICES["worker"])) for replica in replicas),
        )
        world = WorldUnderTest(machine.secret("COUNTERMAND_WORLD_URL"))
        lost_response = await world.fault("cloud.create_cluster", "hang", effect="after", times=1)
        commands = machine.commands(SERVICES["worker"])
        chat = await commands.start("chat", "--yes", "--json", "-m", ORDER)
        await until(lambda: world.fired(lost_response))
        await until(lambda: worker_of_the_order(client))
        lost = await worker_of_the_order(client)
        (survivor,) = [replica for replica, worker in zip(replicas, workers, strict=True) if worker.pid != lost]
        os.kill(lost, signal.SIGKILL)
        out, err = await chat.communicate()

        assert (chat.returncode, err.decode()) == (0, "")
        turn = json.loads(out)
        assert turn["saga"]["state"] == "committed"
        assert (await world.operations()).count("cloud.create_cluster") == 1
        await until(lambda: sagas_in_the_log(machine.secret("COUNTERMAND_AUDIT_DATABASE")))
        assert await sagas_in_the_log(machine.secret("COUNTERMAND_AUDIT_DATABASE")) == [turn["saga"]["id"]]
        for command in ("doctor", "audit trust --since 0", f"audit verify --head {commands.folder}/audit-heads.jsonl"):
            checked = await commands.run(*command.split())
            assert checked.code == 0, checked
        async with httpx2.AsyncClient() as http:
            admin = {"authorization": f"Bearer {machine.secret('admin_token')}"}
            orders = await http.get(machine.here("http://localhost:8720/api/sagas?tool=capture_payment"), headers=admin)
            assert [order["money"] for order in orders.json()["sagas"]] == [["185.00 USD"]]
            served = (await http.get(f"http://127.0.0.1:{survivor.places[METRICS_PORT]}/metrics")).text
        assert [name for name in metrics_of_the_dashboard("temporal") if name not in served] == []


async def worker_of_the_order(client: Client) -> int:
    """The process that makes the order's pending call; 0 if Temporal does not list it yet."""
    async for turn in client.list_workflows("WorkflowType = 'GraphTurn' AND ExecutionStatus = 'Running'"):
        described = await client.get_workflow_handle(turn.id).describe()
        for call in described.raw_description.pending_activities:
            return int(call.last_worker_identity.partition("@")[0])
    return 0


async def sagas_in_the_log(url: str) -> list[str]:
    async with await psycopg.AsyncConnection.connect(url.replace("+psycopg", "")) as log:
        return [saga for (saga,) in await (await log.execute("SELECT saga FROM audit_receipts")).fetchall()]
