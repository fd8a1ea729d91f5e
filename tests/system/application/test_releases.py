"""Four sagas meet a change: one is open, one waits for an approval, one is compensating, and one has committed.

Each ends right, or is held with a true message and ends right once the change is taken back. None commits half.
"""

import asyncio
import json
import shutil
import sqlite3
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.payloads.encryption import new_key
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.testing.servers import servers_group, until
from tests.support.commands import Commands
from tests.support.deleted_histories import delete_history
from tests.support.own_graphs import NO_REDIS
from tests.support.servers.namespaces import new_namespace

OLD_KEY, NEW_KEY = new_key(), new_key()

UNDER_WAY = {"open flight", "approval flight", "approval return"}
BEFORE = UNDER_WAY | {"compensating flight", "committed flight", "committed hotel"}
RIGHT = UNDER_WAY | {"open hotel", "approval hotel"}
FINISHED = {"open": "committed", "approval": "committed", "committed": "compensated"}


@dataclass(frozen=True)
class Deployment:
    client: Client
    commands: Commands

    @property
    def folder(self) -> Path:
        return self.commands.folder.parent

    @property
    def booked(self) -> set[str]:
        return {file.name for file in (self.folder / "booked").iterdir()}

    def with_variables(self, **variables: str) -> Deployment:
        return replace(self, commands=replace(self.commands, environment=self.commands.environment | variables))

    @asynccontextmanager
    async def running(self, work: str) -> AsyncGenerator[dict[str, str]]:
        """Run the application until it has done its work, and kill it after the body. Yields what it has printed."""
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "app.py", work),
            stdin=pipe,
            stdout=pipe,
            cwd=self.folder,
            env=self.commands.variables(),
            process_group=servers_group(),
        )
        assert process.stdout is not None
        try:
            yield json.loads(await process.stdout.readline())
        finally:
            process.kill()
            await process.communicate()

    async def has_booked(self, expected: set[str]) -> None:
        async def is_reached() -> bool:
            return self.booked == expected

        await until(is_reached, within=timedelta(seconds=90))

    async def finishes_right(self) -> None:
        async with self.running("finish") as outcomes:
            assert outcomes == FINISHED
            await self.has_booked(RIGHT)

    async def doctor(self, check: str) -> str:
        findings = json.loads((await self.commands.run("doctor", "--json")).out)
        return " ".join(f"{one['status']}: {one['found']}" for one in findings if one["check"] == check)

    def copy_database(self, source: str, target: str) -> None:
        with (
            closing(sqlite3.connect(self.commands.folder / source)) as live,
            closing(sqlite3.connect(self.commands.folder / target)) as copy,
        ):
            live.backup(copy)


@pytest.fixture
async def empty(temporal_local: Client, tmp_path: Path) -> Deployment:
    client = await new_namespace(temporal_local, retention=timedelta(days=7))
    await register_search_attributes(client)
    shutil.copy(Path(__file__).with_name("releases_app.py"), tmp_path / "app.py")
    (tmp_path / "booked").mkdir()
    create_development_key(tmp_path / "state")
    variables = {
        "COUNTERMAND_TEMPORAL_HOST": client.service_client.config.target_host,
        "COUNTERMAND_NAMESPACE": client.namespace,
        "COUNTERMAND_REDIS_URL": NO_REDIS,
        "COUNTERMAND_PAYLOAD_KEY": OLD_KEY,
        "COUNTERMAND_APP": "app:sagas",
    }
    return Deployment(client, Commands(tmp_path / "state", variables))


async def begin(deployment: Deployment) -> Deployment:
    async with deployment.running("begin"):
        assert deployment.booked == BEFORE
    (deployment.folder / "outage").unlink()
    return deployment


@pytest.fixture
async def old(empty: Deployment) -> Deployment:
    """The first release, whose process has died with a saga in each state."""
    return await begin(empty)


async def test_a_renamed_tool_continues_and_undoes_its_earlier_calls(old: Deployment) -> None:
    new = old.with_variables(RELEASE="renamed tool")

    assert (await new.doctor("release")).startswith("ok")
    await new.finishes_right()


async def test_a_renamed_undo_continues_the_rollback_that_has_tried_it(old: Deployment) -> None:
    await old.with_variables(RELEASE="renamed undo").finishes_right()


async def test_a_renamed_node_holds_the_runs_that_wait_for_it(old: Deployment) -> None:
    async with old.with_variables(RELEASE="renamed node").running("finish") as outcomes:
        for name in ("open", "approval"):
            assert outcomes[name].startswith("IncompatibleRelease: the run has yet to continue at the node 'hotel'")
        await old.has_booked(UNDER_WAY)

    await old.finishes_right()


async def test_a_removed_tool_holds_every_saga_that_has_called_it(old: Deployment) -> None:
    new = old.with_variables(RELEASE="removed tool")

    assert "error: this code can't undo 5 steps" in await new.doctor("release")
    async with new.running("finish") as outcomes:
        for name in ("open", "approval"):
            assert outcomes[name].startswith("IncompatibleRelease: the run depends on the tool 'book_flight'")
        assert outcomes["committed"].startswith("ToolMissing: unknown tool 'book_flight'")
        assert old.booked == BEFORE

    await old.finishes_right()


async def test_a_changed_argument_holds_the_runs_and_leaves_an_undo_to_a_person(old: Deployment) -> None:
    new = old.with_variables(RELEASE="changed argument")

    assert "its arguments are no longer valid" in await new.doctor("release")
    async with new.running("finish") as outcomes:
        for name in ("open", "approval"):
            assert outcomes[name].startswith("IncompatibleRelease: the run has called book_flight, whose parameters")
        assert outcomes["committed"].startswith("NotRevocable: nothing of")
        assert "a preview shows why" in outcomes["committed"]

        async def one_needs_attention() -> bool:
            listed = await new.commands.run("saga", "list", "--state", "needs_attention", "--json")
            return len(json.loads(listed.out)) == 1

        await until(one_needs_attention)
    assert new.booked == UNDER_WAY | {"committed flight", "committed hotel", "compensating flight"}

    async with old.running("finish") as outcomes:
        assert (outcomes["open"], outcomes["approval"]) == ("committed", "committed")
    assert old.booked >= RIGHT


async def test_a_key_is_retired_once_nothing_needs_it(old: Deployment) -> None:
    rotated = old.with_variables(COUNTERMAND_PAYLOAD_KEY=f"{NEW_KEY} {OLD_KEY}")
    retired = old.with_variables(COUNTERMAND_PAYLOAD_KEY=NEW_KEY)
    assert "which is not set here" in await retired.doctor("old keys")
    assert "not everything has been encrypted" in await rotated.doctor("old keys")
    histories = [run async for run in old.client.list_workflows()]

    assert (await rotated.commands.run("admin", "rekey")).code == 0

    assert "workflows that still run" in await rotated.doctor("old keys")
    committed = (old.folder / "committed").read_text()
    (old.folder / "committed").write_text("none")
    async with rotated.running("finish") as outcomes:
        assert (outcomes["open"], outcomes["approval"]) == ("committed", "committed")
        await old.has_booked(RIGHT | {"committed flight", "committed hotel"})

        async def has_only_closed_histories() -> bool:
            return "histories may need it until" in await rotated.doctor("old keys")

        await until(has_only_closed_histories)
    await asyncio.gather(*(delete_history(old.client, run.id, run.run_id) for run in histories))

    async def can_go() -> bool:
        return (await rotated.doctor("old keys")).startswith("ok: nothing needs")

    await until(can_go)
    # Its record is all that is left of the saga, and its revocation takes a lock.
    (old.folder / "committed").write_text(committed)
    async with retired.running("finish") as outcomes:
        assert outcomes["committed"] == "compensated"
    assert old.booked == RIGHT
    assert (await retired.commands.run("audit", "verify")).code == 0


async def test_a_restored_database_stops_the_application_until_the_restore_is_declared(empty: Deployment) -> None:
    AuditLog.in_folder(empty.commands.folder).close()
    empty.copy_database("audit.db", "backup.db")
    old = await begin(empty)
    old.copy_database("backup.db", "audit.db")

    assert "is committed in Temporal and missing from the log" in (await old.commands.run("audit", "verify")).out
    async with old.running("finish") as outcomes:
        assert all(outcome.startswith("AuditLogRewound") for outcome in outcomes.values()), outcomes
    assert old.booked == BEFORE

    declared = json.loads((await old.commands.run("admin", "restore", "--json")).out)

    assert (len(declared["sagas"]), declared["appended"]) == (3, 2)
    with closing(sqlite3.connect(old.commands.folder / "audit.db")) as database:
        assert database.execute("SELECT saga FROM saga_claims").fetchall() == [
            ((old.folder / "committed").read_text(),)
        ]
    async with old.running("finish") as outcomes:
        assert all("backup" in outcomes[name] for name in ("open", "approval")), outcomes
        assert outcomes["committed"] == "compensated"
    assert old.booked == UNDER_WAY | {"compensating flight"}
