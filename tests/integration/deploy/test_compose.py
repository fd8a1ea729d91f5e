"""compose.yaml is valid and safe, and its processes place an order although a worker is lost."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack
from importlib.resources import files
from pathlib import Path

import httpx2
import psycopg
import pytest
import yaml
from jsonschema import Draft202012Validator
from psycopg import sql
from temporalio.client import Client

from countermand.cli.main import app
from countermand.runtime.embedded.servers import LOW_LATENCY
from countermand.testing.waiting import until
from countermand.testing.worlds import WorldUnderTest
from tests.support.compose_services import METRICS_PORT, ROOT, Machine, read_composition
from tests.support.postgres import USER, dsn, postgresql_program, serve_postgresql
from tests.support.redis_servers import RedisServer, free_port, valkey_program

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
COMPOSITION = read_composition()
SERVICES = COMPOSITION.services


def test_it_follows_the_compose_specification() -> None:
    schema = files("check_jsonschema").joinpath("builtin_schemas/vendor/compose-spec.json").read_text("utf-8")
    composition = yaml.safe_load((ROOT / "compose.yaml").read_text("utf-8"))

    assert [error.message for error in Draft202012Validator(json.loads(schema)).iter_errors(composition)] == []


@pytest.mark.parametrize("name", SERVICES)
def test_a_service_has_least_authority(name: str) -> None:
    service = SERVICES[name]

    assert service.cap_drop == ("ALL",)
    assert service.mem_limit
    assert service.read_only or name == "temporal-ui"
    assert all(port.startswith("127.0.0.1:") for port in service.ports)
    # The official images of these two start as root by default; all others have a user.
    assert service.user is not None or not service.image.startswith(("postgres:", "redis:"))
    secret = [variable for variable in service.environment if re.search("PASSWORD|PWD|TOKEN|KEY", variable)]
    assert [variable for variable in secret if not variable.endswith("_FILE")] == []


def test_our_services_run_commands_that_exist() -> None:
    ours = [service.command for service in SERVICES.values() if service.image == "countermand:latest"]

    assert len(ours) > 5
    for command in ours:
        app.parse_args(command, exit_on_error=False, print_error=False)


def test_every_mounted_file_exists() -> None:
    mounted = [volume.split(":")[0] for service in SERVICES.values() for volume in service.volumes]
    paths = [ROOT / path for path in mounted if path.startswith("./")]

    assert len(paths) > 5
    assert [path for path in paths if not path.is_file()] == []


def test_temporal_has_the_settings_of_the_embedded_server() -> None:
    dynamic = yaml.safe_load((ROOT / "deploy" / "temporal.yaml").read_text("utf-8"))
    embedded = [setting.replace('"', "") for setting in LOW_LATENCY if "=" in setting]

    assert len(embedded) == len(LOW_LATENCY) / 2
    assert {f"{name}={values[0]['value']}" for name, values in dynamic.items()} >= set(embedded)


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
    assert {file.name for file in secrets.iterdir()} == COMPOSITION.secrets.keys()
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
        _, _, *workers = await asyncio.gather(
            running.enter_async_context(machine.run(SERVICES["world"])),
            running.enter_async_context(machine.run(SERVICES["mcp"])),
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
            served = (await http.get(f"http://127.0.0.1:{survivor.places[METRICS_PORT]}/metrics")).text
        assert [name for name in metrics_of_the_dashboard("temporal") if name not in served] == []


async def worker_of_the_order(client: Client) -> int:
    """The process that makes the order's pending call; 0 if Temporal does not list it yet."""
    async for turn in client.list_workflows("WorkflowType = 'AgentSaga' AND ExecutionStatus = 'Running'"):
        described = await client.get_workflow_handle(turn.id).describe()
        for call in described.raw_description.pending_activities:
            return int(call.last_worker_identity.partition("@")[0])
    return 0


async def sagas_in_the_log(url: str) -> list[str]:
    async with await psycopg.AsyncConnection.connect(url.replace("+psycopg", "")) as log:
        return [saga for (saga,) in await (await log.execute("SELECT saga FROM audit_receipts")).fetchall()]


def metrics_of_the_dashboard(prefix: str) -> set[str]:
    dashboard = (ROOT / "deploy" / "observe" / "dashboard.json").read_text("utf-8")
    return {name.removesuffix("_bucket") for name in re.findall(rf"\b{prefix}_\w+", dashboard)}


def test_the_dashboard_shows_documented_metrics() -> None:
    documented = re.findall(r"`(countermand_\w+)`", (ROOT / "docs" / "telemetry.md").read_text("utf-8"))

    assert len(metrics_of_the_dashboard("countermand")) > 5
    assert metrics_of_the_dashboard("countermand") <= set(documented)
