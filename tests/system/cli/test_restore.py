"""A backup is taken between two steps of a run, the run commits, and the backup is restored."""

import asyncio
import json
import shutil
import sqlite3
import sys
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from countermand.testing.servers import servers_group
from tests.support.commands import Commands

APP = '''
from datetime import timedelta
from pathlib import Path
from countermand import Countermand, compensable
from countermand.tools import ListedEffect

async def booked():
    return [ListedEffect(key=file.read_text(), kind="booking", id=file.name) for file in Path("booked").iterdir()]

@compensable(undo=lambda call: Path("booked", call.result).unlink(missing_ok=True), list_effects=booked, refusals=())
def book(item: str, idempotency_key: str) -> str:
    """Book an item."""
    Path("booked", item).write_text(idempotency_key)
    return item

sagas = Countermand(book, name="trips", lease=timedelta(seconds=5))
'''
TRIP = """
import app
with app.sagas.transaction(idempotency_key="trip"):
    app.book("flight")
    print("waiting", flush=True)
    input()
    app.book("hotel")
with app.sagas.transaction():
    app.book("car")
"""
BOOKED = ["car", "flight", "hotel"]


async def start_trip(commands: Commands) -> asyncio.subprocess.Process:
    pipe = asyncio.subprocess.PIPE
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        TRIP,
        stdin=pipe,
        stdout=pipe,
        stderr=pipe,
        cwd=commands.folder.parent,
        env=commands.variables(),
        process_group=servers_group(),
    )


def commands_in(project: Path) -> Commands:
    return Commands(project / "state", {"COUNTERMAND_APP": "app:sagas"})


@pytest.fixture(scope="module")
async def after_trip(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A project whose trip has committed, with backups of its databases from the middle of the trip."""
    project = tmp_path_factory.mktemp("after_trip")
    commands = commands_in(project)
    (project / "app.py").write_text(APP)
    (project / "booked").mkdir()
    async with commands.up():
        trip = await start_trip(commands)
        assert trip.stdout is not None
        assert await trip.stdout.readline(), await trip.communicate()
        for name in ("temporal.db", "audit.db"):
            with (
                closing(sqlite3.connect(commands.folder / name)) as live,
                closing(sqlite3.connect(project / name)) as to,
            ):
                live.backup(to)
        _, errors = await trip.communicate(b"\n")
        assert trip.returncode == 0, errors
        assert "stop them first" in (await commands.run("admin", "restore")).err
    return project


def restored(after_trip: Path, folder: Path, *databases: str) -> Commands:
    """Commands for a copy of the project in which these databases are set back to the middle of the trip."""
    shutil.copytree(after_trip, folder, dirs_exist_ok=True)
    commands = commands_in(folder)
    for name in databases:
        for file in commands.folder.glob(f"{name}*"):
            file.unlink()
        shutil.copy(folder / name, commands.folder / name)
    return commands


@asynccontextmanager
async def serving(commands: Commands) -> AsyncGenerator[None]:
    worker = await commands.start("worker", "app:sagas")
    try:
        yield
    finally:
        worker.terminate()
        await worker.communicate()


def booked(folder: Path) -> list[str]:
    return sorted(file.name for file in (folder / "booked").iterdir())


async def states(commands: Commands) -> list[str]:
    return [saga["state"] for saga in json.loads((await commands.run("saga", "list", "--json")).out)]


async def test_a_declared_restore_leaves_the_trip_whole_and_the_log_verifiable(
    after_trip: Path, tmp_path: Path
) -> None:
    commands = restored(after_trip, tmp_path, "temporal.db", "audit.db")
    assert "rolled_back" in (await commands.run("audit", "verify")).out

    declared = await commands.run("admin", "restore", "--by", "grace", "--json")

    (saga_id,) = json.loads(declared.out)["sagas"]
    async with commands.up(), serving(commands):
        assert await states(commands) == ["needs_attention"]
        _, refusal = await (await start_trip(commands)).communicate(b"\n")
        assert b"SagaRolledBack" in refusal
        flight = (tmp_path / "booked" / "flight").rename(tmp_path / "undone")
        found = json.loads((await commands.run("saga", "reconcile", "--json")).out)["findings"]
        flight.rename(tmp_path / "booked" / "flight")
        differences = {(one["kind"], one["id"], one["saga_id"] == saga_id) for one in found}
        assert differences == {("orphan", "car", False), ("orphan", "hotel", True), ("missing", None, True)}
        accepted = await commands.run("saga", "resolve", saga_id, "999", "--accept", "--reason", "it is whole")
        assert accepted.code == 0, accepted
        assert (await commands.run("saga", "show", saga_id)).out.startswith(f"{saga_id}: committed")
        found = json.loads((await commands.run("saga", "reconcile", "--json")).out)["findings"]
        assert [one["id"] for one in found] == ["car"]
        assert "restore" not in {one["check"] for one in json.loads((await commands.run("doctor", "--json")).out)}
    verified = await commands.run("audit", "verify")
    assert verified.code == 0
    assert "operator:grace declared a restore of the first 0 receipts: the next 2," in verified.out
    assert booked(tmp_path) == BOOKED


@pytest.mark.parametrize(
    ("databases", "error"),
    [(["temporal.db"], "Temporal has gone back in time"), (["temporal.db", "audit.db"], "database has gone back")],
)
async def test_no_worker_starts_after_an_undeclared_restore(
    after_trip: Path, tmp_path: Path, databases: list[str], error: str
) -> None:
    commands = restored(after_trip, tmp_path, *databases)

    refused = await commands.run("up")

    assert refused.code == 1
    assert error in refused.err
    assert booked(tmp_path) == BOOKED
