"""When the data of 0.4 and 0.5 is upgraded, and what happens to their workflows if it is not."""

import sqlite3
from collections.abc import AsyncGenerator
from contextlib import closing
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.saga.audit.database import SALT_SCHEMA
from countermand.saga.audit.log import LOG_FILE, SALTS_FILE
from countermand.saga.storage.database import needs_upgrade
from countermand.testing import until
from tests.integration.compatibility.agency import AGENCY, Agency
from tests.integration.compatibility.deployment import (
    NAMESPACE,
    TEMPORAL_FILE,
    Storage,
    deployed,
    new_storage,
    temporal_on,
)
from tests.integration.compatibility.dumps import restore_state, restore_temporal
from tests.integration.compatibility.frozen import UPGRADED
from tests.support.commands import Commands

pytestmark = pytest.mark.parametrize("upgraded", UPGRADED, ids=lambda release: release.name)

RUNNING = "ExecutionStatus = 'Running' AND WorkflowType = 'ApplicationSaga'"


@pytest.fixture
async def storage(tmp_path: Path) -> AsyncGenerator[Storage]:
    (tmp_path / "state").mkdir(mode=0o700)
    async with new_storage(tmp_path / "state", "sqlite") as storage:
        yield storage


def own_databases(folder: Path) -> dict[str, bytes]:
    files = [file for file in folder.glob("*.db*") if file.suffix not in {".db-wal", ".db-shm"}]
    return {file.name: file.read_bytes() for file in files if file.name != TEMPORAL_FILE}


async def ids_of(client: Client, query: str) -> list[str]:
    return [run.id async for run in client.list_workflows(query)]


async def test_the_upgrade_lists_what_must_end_and_changes_nothing(upgraded: Path, storage: Storage) -> None:
    restore_state(upgraded / "sqlite", storage)
    await restore_temporal(upgraded / "unfinished", storage.folder / TEMPORAL_FILE)
    before = own_databases(storage.folder)

    async with temporal_on(storage.folder / TEMPORAL_FILE) as temporal:
        (paused,) = await ids_of(temporal.client, RUNNING)
        (terminated,) = await ids_of(temporal.client, "ExecutionStatus = 'Terminated'")
        commands = Commands(storage.folder, storage.settings(temporal_host=temporal.host).environment)

        setup = await commands.run("admin", "setup")
        worker = await commands.run("worker")

        assert await ids_of(temporal.client, RUNNING) == [paused]
    *listed, error = setup.err.splitlines()
    assert listed == [f"{paused} is running", f"{terminated} was terminated, and waits for its rollback"]
    assert (setup.code, "2 workflows must end first" in error) == (1, True)
    assert (worker.code, "run 'countermand admin setup'" in worker.err) == (1, True)
    assert own_databases(storage.folder) == before


async def test_a_worker_with_new_databases_holds_an_old_saga(upgraded: Path, storage: Storage) -> None:
    AGENCY.become(Agency())
    await restore_temporal(upgraded / "unfinished", storage.folder / TEMPORAL_FILE)
    async with temporal_on(storage.folder / TEMPORAL_FILE) as temporal:
        settings = storage.settings(temporal_host=temporal.host)
        (paused,) = await ids_of(temporal.client, RUNNING)
        handle = temporal.client.get_workflow_handle(paused)

        async def is_held() -> bool:
            events = (await handle.fetch_history()).events
            failures = [event.workflow_task_failed_event_attributes.failure for event in events]
            return any("so this release holds it unchanged" in failure.message for failure in failures)

        async with deployed(settings):
            await handle.cancel()
            await until(is_held)

        assert (await handle.describe()).close_time is None
        assert AGENCY.cancellations_of("train") == []


async def test_the_embedded_servers_upgrade_their_folder_and_keep_copies(upgraded: Path, storage: Storage) -> None:
    restore_state(upgraded / "sqlite", storage)
    await restore_temporal(upgraded / "sqlite", storage.folder / TEMPORAL_FILE)
    commands = Commands(storage.folder, {"COUNTERMAND_NAMESPACE": NAMESPACE, "COUNTERMAND_RECORD_DAYS": "36500"})

    async with commands.up() as running:
        shown = await commands.run("saga", "show", "chat/t1", "--json")
        verified = await commands.run("audit", "verify")
        with closing(sqlite3.connect(storage.folder / f"{LOG_FILE}.version-1")) as copy:
            assert copy.execute("SELECT * FROM countermand_log_version").fetchall() == [("1",)]
        assert len(list(storage.folder.glob("*.version-*"))) == 3
        # An erasure asks the conversation's worker whether a turn is open.
        async with deployed(storage.settings(temporal_host=running.endpoints.temporal_host)):
            erased = await commands.run("admin", "forget", "ada")

    assert (shown.code, '"committed"' in shown.out, verified.code) == (0, True, 0), (shown, verified)
    assert erased.code == 0, erased
    assert list(storage.folder.glob("*.version-*")) == []


async def test_salts_that_a_first_upgrade_has_missed_are_migrated_later(upgraded: Path, storage: Storage) -> None:
    restore_state(upgraded / "sqlite", storage)
    elsewhere = (storage.folder / SALTS_FILE).rename(storage.folder / "elsewhere.db")

    async with temporal_on(storage.folder / TEMPORAL_FILE) as temporal:
        for more in ({}, {"audit_salts": str(elsewhere)}):
            settings = storage.settings(temporal_host=temporal.host, **more)
            setup = await Commands(storage.folder, settings.environment).run("admin", "setup")
            assert setup.code == 0, setup

    assert not needs_upgrade(elsewhere, SALT_SCHEMA)
