"""The facts of real servers: a new namespace, the same one after ``admin setup``, and servers that are away."""

import sqlite3
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.agents.chat.served_graph import ServedGraph
from countermand.runtime.databases import open_shared_database
from countermand.runtime.doctor.checks import DoctorStatus, diagnose
from countermand.runtime.doctor.facts import LocalReleaseFacts, clock_ahead, collect
from countermand.runtime.embedded import use_servers
from countermand.runtime.worker import run_workers
from countermand.saga.audit.keys import KEY_FILE, create_development_key
from countermand.saga.model.errors import AuditLogRewound
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.janitor import schedule_janitor
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.settings import Settings
from countermand.tools.loading import load_tools
from tests.support.servers.namespaces import new_namespace
from tests.support.servers.redis_servers import RedisServer, valkey_program


async def problems(settings: Settings, graph: ServedGraph | None = None) -> dict[str, str]:
    """What a doctor finds, by check."""
    async with use_servers(settings) as endpoints:
        findings = diagnose(await collect(settings, endpoints, LocalReleaseFacts(load_tools(settings.app), [], graph)))
    return {finding.check: finding.found for finding in findings if finding.status is not DoctorStatus.OK}


async def test_a_new_namespace_lacks_what_setup_and_a_worker_add(temporal_local: Client, tmp_path: Path) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    with RedisServer(valkey_program(), tmp_path, ["--maxmemory", "100mb"]) as redis:
        settings = Settings(
            temporal_host=client.service_client.config.target_host,
            namespace=client.namespace,
            task_queue=client.namespace,
            redis_url=redis.url,
            world_url="http://:secret@127.0.0.1:1",
            state_folder=tmp_path,
            accept_plain_payloads=True,
        )
        (tmp_path / KEY_FILE).touch()
        (tmp_path / KEY_FILE).chmod(0o644)

        before = await problems(settings)
        await register_search_attributes(client)
        await schedule_janitor(client, SagaOptions(), task_queue=client.namespace)
        await schedule_janitor(client, SagaOptions(), task_queue=client.namespace)
        async with run_workers(client, task_queue=client.namespace):
            after = await problems(settings)
            without_graph = await problems(settings, ServedGraph(name="g", task_queue="shop", lease=timedelta(1)))

    assert before.keys() == {
        "search attribute", "retention", "workers", "janitor", "redis", "providers", "encryption", "keys", "audit log"
    }  # fmt: skip
    assert after.keys() == before.keys() - {"search attribute", "workers", "janitor"}
    assert after["providers"] == "the simulated providers are unavailable (ConnectError)"
    assert without_graph["workers"] == "none serves shop, shop-graph-g"


async def test_servers_that_do_not_respond_are_findings(tmp_path: Path) -> None:
    settings = Settings(temporal_host="127.0.0.1:1", redis_url="redis://:secret@127.0.0.1:1/0", state_folder=tmp_path)

    found = await problems(settings)

    assert found["temporal"] == "Temporal does not respond at 127.0.0.1:1"
    assert found["redis"].startswith("redis://…@127.0.0.1:1/0 can't be used (ConnectionError: ")


async def test_lost_writes_are_a_finding_wherever_a_writer_would_stop(tmp_path: Path) -> None:
    def machine(name: str) -> Settings:
        create_development_key(tmp_path / name)
        servers = {"temporal_host": "127.0.0.1:1", "redis_url": "redis://127.0.0.1:1/0"}
        return Settings(state_folder=tmp_path / name, audit_database=str(live), **servers)

    def copy(source: Path, target: Path) -> None:
        with closing(sqlite3.connect(source)) as original, closing(sqlite3.connect(target)) as copied:
            original.backup(copied)

    async def alarmed() -> list[str]:
        found = {each.state_folder.name: await problems(each) for each in machines}
        return [name for name in found if "has gone back in time" in found[name].get("audit log", "")]

    live = tmp_path / "audit.db"
    machines = [machine("application"), machine("operator")]
    writer = replace(open_shared_database(machines[0]), namespace=machines[0].namespace)
    await writer.epoch()
    copy(live, tmp_path / "backup.db")
    await writer.epoch()
    assert await alarmed() == []

    copy(tmp_path / "backup.db", live)
    assert await alarmed() == ["application"]

    with pytest.raises(AuditLogRewound):
        await writer.epoch()
    assert await alarmed() == ["application", "operator"]

    await writer.end_epoch()
    await writer.epoch()
    assert await alarmed() == []
    writer.engine().dispose()


async def test_invalid_settings_of_temporal_are_a_finding(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TEMPORAL_PROFILE", "unwritten")

    found = await problems(Settings(temporal_host="127.0.0.1:1", state_folder=tmp_path))

    assert found["temporal"] == "Temporal's standard settings (TEMPORAL_*) are invalid"


async def test_a_paused_janitor_stays_paused_when_setup_runs_again(temporal_local: Client) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await schedule_janitor(client, SagaOptions(), task_queue="q")
    janitor = client.get_schedule_handle("janitor")
    await janitor.pause()

    await schedule_janitor(client, SagaOptions(), task_queue="q")

    assert (await janitor.describe()).schedule.state.paused


async def test_the_clock_agrees_with_a_server_on_the_same_machine(temporal_local: Client) -> None:
    assert await clock_ahead(temporal_local) == timedelta()
