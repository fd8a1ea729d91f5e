"""File tools as steps, with a tool that can fail halfway. The real ones are in the system tier."""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from datetime import timedelta
from pathlib import Path
from typing import Any, cast

import pytest
from langchain_core.tools import BaseTool
from pydantic import BaseModel
from temporalio.client import Client
from typing_extensions import override

from countermand import (
    Countermand,
    CountermandError,
    SagaRolledBack,
    Settings,
    ToolRefused,
    ToolUnavailable,
    UndoConflict,
)
from countermand.testing import until
from countermand.tools import ToolDeclarationError
from countermand.tools.adapters.saga_tool import SagaTool
from countermand.tools.files import undoable
from tests.support.environments import ROOT
from tests.support.file_trees import hashes
from tests.support.keys import step_context
from tests.support.own_graphs import settings_for


class Text(BaseModel):
    file_path: str
    text: str


class Append(BaseTool):
    """It writes before it fails: at "é" with an error as text, and at "†" with its process."""

    name: str = "write_file"
    description: str = "Append to a file."
    args_schema: Any = Text
    root_dir: str | None

    @override
    def _run(self, file_path: str, text: str) -> str:
        path = Path(self.root_dir or "", file_path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("ab") as file:
            file.write(text.encode())
        if "†" in text:
            os._exit(9)
        return "Error: can't encode" if "é" in text else "written"


def writer(root: Path) -> SagaTool:
    return cast("SagaTool", undoable([Append(root_dir=str(root))])[0])


@pytest.fixture(scope="module")
def sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    with Countermand(name="files", settings=settings_for(temporal_local, tmp_path_factory.mktemp("state"))) as sagas:
        yield sagas


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(tmp_path / "state"))
    (root := tmp_path / "root").mkdir()
    (root / "a").write_bytes(b"\xff\r\n")
    (root / "a").chmod(0o751)
    return root


def rolled_back(sagas: Countermand, work: Callable[[], object]) -> SagaRolledBack:
    def fail() -> None:
        with sagas.transaction():
            work()
            raise LookupError

    with pytest.raises(SagaRolledBack) as raised:
        fail()
    assert type(raised.value.__cause__) is LookupError
    return raised.value


CALL = step_context("saga")


class Step:
    """One call by its key, as the saga's activities make it."""

    def __init__(self, root: Path) -> None:
        self._tool: Any = writer(root)

    def call(self, path: str, text: str) -> str:
        return self._tool.wrapped.func(idempotency_key=CALL.key, file_path=path, text=text)

    def undo(self, result: str | None = None) -> bool:
        return self._tool.definition.declared.undo(call=CALL, result=result).effective

    def probe(self) -> str | None:
        return self._tool.definition.declared.probe(call_key=CALL.key)


def in_another_process(root: Path, code: str) -> int:
    code = f"from {__name__} import *; root = Path({str(root)!r}); step = Step(root)\n{code}"
    return subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=False).returncode


def test_parallel_calls_on_one_file_are_undone(sagas: Countermand, root: Path) -> None:
    before, write = hashes(root), writer(root)

    def work() -> None:
        with ThreadPoolExecutor(8) as pool:
            calls = [pool.submit(copy_context().run, write, path, "x") for path in ["a", "./a", "new/deep/b"] * 4]
        assert [call.result() for call in calls] == ["written"] * 12

    assert (rolled_back(sagas, work).report.state, hashes(root)) == ("compensated", before)


def test_a_second_saga_waits_for_a_file_under_any_spelling(sagas: Countermand, root: Path) -> None:
    write, ids = writer(root), list[str]()

    def second() -> None:
        with sagas.transaction() as saga:
            ids.append(saga.id)
            write(f"{root}/.//a", "second")

    async def is_waiting() -> object:
        with suppress(CountermandError, IndexError):
            return sagas.report(ids[0]).lock_waits

    def first() -> None:
        write("a", "first")
        others.append(pool.submit(Context().run, second))
        asyncio.run(until(is_waiting))

    with ThreadPoolExecutor() as pool:
        others = list[Future[None]]()
        assert rolled_back(sagas, first).report.state == "compensated"
        others[0].result()

    assert (root / "a").read_bytes() == b"\xff\r\nsecond"


@pytest.mark.nightly
async def test_the_calls_of_a_dead_process_are_undone(sagas: Countermand, root: Path) -> None:
    before, settings = hashes(root), sagas.settings
    code = f"""
settings = Settings(
    temporal_host={settings.temporal_host!r},
    accept_plain_payloads=True,
    namespace={settings.namespace!r},
    state_folder=Path({str(settings.state_folder)!r}),
)
with Countermand(name="files", settings=settings, lease=timedelta(seconds=3)).transaction():
    writer(root)("a", "x"), writer(root)("new/b", "x"), os._exit(9)
"""
    sagas.add(writer(root.parent / "another root"))

    async def is_restored() -> bool:
        with suppress(FileNotFoundError):
            return hashes(root) == before
        return False

    assert await asyncio.to_thread(in_another_process, root, code) == 9
    await until(is_restored)


@pytest.mark.parametrize("path", ["a", "new/deep/b"])
def test_a_call_that_fails_halfway_leaves_nothing(root: Path, path: str) -> None:
    before = hashes(root)

    with pytest.raises(ToolRefused, match="can't encode"):
        Step(root).call(path, "café")

    assert hashes(root) == before


@pytest.mark.parametrize("path", ["../out", "{root}/../out", "link", "up/out", "folder", "pipe", "hard", "large", "\0"])
def test_what_could_not_be_restored_is_refused(root: Path, path: str) -> None:
    (root / "link").symlink_to("a")
    (root / "up").symlink_to("..")
    (root / "folder").mkdir()
    os.mkfifo(root / "pipe")
    (root.parent / "shared").touch()
    (root / "hard").hardlink_to(root.parent / "shared")
    (root / "large").touch()
    os.truncate(root / "large", 100_000_001 if path == "large" else 0)
    before = hashes(root)

    with pytest.raises(ToolRefused):
        Step(root).call(path.format(root=root), "x")

    assert (hashes(root), (root.parent / "out").exists()) == (before, False)


def test_a_tool_can_reach_neither_the_copies_nor_the_whole_disk(root: Path) -> None:
    with pytest.raises(ToolRefused, match="inside the root"):
        Step(root.parent).call("state/files/forged", "x")
    with pytest.raises(ToolDeclarationError, match="root_dir"):
        undoable([Append(root_dir=None)])


@pytest.mark.nightly
def test_a_call_has_one_effect_and_another_process_undoes_it_for_good(root: Path) -> None:
    before, step = hashes(root), Step(root)

    assert [step.probe(), step.call("a", "x"), step.call("a", "x"), step.probe()] == [None, *["written"] * 3]
    assert (root / "a").read_bytes() == b"\xff\r\nx"
    assert in_another_process(root, "assert step.undo()") == 0
    assert (step.probe(), step.undo("written"), hashes(root)) == (None, False, before)
    assert {path.name for path in (Settings().state_folder / "files").glob("*/*")} == {"record"}


def test_a_call_that_arrives_after_its_undo_is_refused(root: Path) -> None:
    before, step = hashes(root), Step(root)

    assert not step.undo()
    with pytest.raises(ToolRefused, match="undone"):
        step.call("a", "x")
    assert hashes(root) == before


@pytest.mark.nightly
def test_after_a_crash_in_a_call_nothing_is_overwritten_or_reported_as_undone(root: Path) -> None:
    assert in_another_process(root, "step.call('a', '†')") == 9
    left, step = hashes(root), Step(root)

    for repeated in (step.probe, lambda: step.call("a", "x")):
        with pytest.raises(ToolUnavailable, match="cut off"):
            repeated()
    with pytest.raises(UndoConflict, match=f"^{root}/a "):
        step.undo()
    assert hashes(root) == left

    (root / "a").write_bytes(b"\xff\r\n")
    step.undo()
    assert step.probe() is None


CHANGES: dict[str, Callable[[Path], object]] = {
    "content": lambda path: path.write_text("mine"),
    "mode": lambda path: path.chmod(0o600),
    "deleted": lambda path: path.unlink(),
    "link": lambda path: path.symlink_to(path.rename(path.with_name("moved"))),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_by_a_person_is_a_conflict(root: Path, change: str) -> None:
    step = Step(root)
    step.call("a", "x")
    CHANGES[change](root / "a")
    left = hashes(root)

    with pytest.raises(UndoConflict, match=f"^{root}/a "):
        step.undo()
    assert hashes(root) == left


def test_a_new_folder_stays_if_it_has_the_files_of_others(root: Path) -> None:
    step = Step(root)
    step.call("new/deep/b", "x")
    (root / "new/mine").touch()

    assert (step.undo(), hashes(root).keys()) == (True, {"a", "new", "new/mine"})


async def test_copies_expire_a_month_after_the_record_days_of_the_application_that_made_them(
    temporal_local: Client, root: Path, tmp_path: Path
) -> None:
    # Neither application has the state folder of the environment, in which the copies of both are.
    archive = settings_for(temporal_local, tmp_path / "archive").model_copy(update={"record_days": 400})
    scratch = settings_for(temporal_local, tmp_path / "scratch").model_copy(update={"record_days": 1})
    before = hashes(root)
    write = writer(root)
    async with Countermand(write, name="archive", settings=archive) as sagas:
        async with sagas.transaction() as transaction:
            await write.ainvoke({"file_path": "a", "text": "x"})
        (revocable,) = (tmp_path / "state/files").glob("*/")
        expired = Path(shutil.copytree(revocable, revocable.with_name("expired")))
        for folder, days in ((revocable, 429), (expired, 431)):
            then = folder.stat().st_mtime - timedelta(days=days).total_seconds()
            os.utime(folder, (then, then))

        async def has_expired() -> bool:
            return not await asyncio.to_thread(expired.exists)

        async with Countermand(name="scratch", settings=scratch):
            await until(has_expired)
        await sagas.arevoke(transaction.id, by="ada", reason="a mistake")

    assert hashes(root) == before


def test_an_undo_fails_once_its_copies_are_gone(root: Path, tmp_path: Path) -> None:
    step = Step(root)
    step.call("a", "x")
    shutil.rmtree(tmp_path / "state/files")

    with pytest.raises(ToolRefused, match="they have expired"):
        step.undo("written")
