"""Random edits through the real file tools of ``deepagents`` and of LangChain's toolkit, and then a rollback."""
# ruff: noqa: ANN401, S311 - the packages are imported by name, and the edits are seeded

import random
import sys
import warnings
from collections.abc import Callable, Generator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from langchain_core.messages import BaseMessage
from langchain_core.outputs import ChatResult
from temporalio.client import Client
from typing_extensions import override

from countermand import Countermand, SagaRolledBack
from countermand.tools.files import undoable
from tests.support.environments import uv
from tests.support.file_trees import Call, Editor, Turn, hashes
from tests.support.own_graphs import settings_for

FILES = {
    "plain.txt": b"one\ntwo\n",
    "windows.txt": b"\xef\xbb\xbfone\r\ntwo\r\n",
    "empty": b"",
    "old/latin.txt": "one café".encode("latin-1"),
    "old/wide.txt": "one".encode("utf-16"),
    "old/binary": bytes(range(256)),
}
PATHS = [*FILES, *FILES, "new.txt", "new/deep/ü.txt", "new/other", "old", "link", "up/outside", "../outside"]


@pytest.fixture(scope="module")
def sagas(temporal_local: Client, tmp_path_factory: pytest.TempPathFactory) -> Generator[Countermand]:
    with Countermand(name="files", settings=settings_for(temporal_local, tmp_path_factory.mktemp("state"))) as sagas:
        yield sagas


@pytest.fixture(scope="module")
def toolkit(tmp_path_factory: pytest.TempPathFactory) -> Generator[Any]:
    """``FileManagementToolkit``, which needs none of its package's own dependencies."""
    folder = tmp_path_factory.mktemp("community")
    uv("pip", "install", "--python", sys.executable, "--target", folder, "--no-deps", "langchain-community>=0.4")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", [*sys.path, str(folder)])
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            module = import_module("langchain_community.agent_toolkits.file_management.toolkit")
        yield module.FileManagementToolkit


def deep_agent(root: Path, model: Editor, *, agents_permissions: object = None, **options: object) -> Any:
    deepagents = import_module("deepagents")
    backend = import_module("deepagents.backends").FilesystemBackend(root_dir=root, virtual_mode=True)
    files = undoable(deepagents.FilesystemMiddleware(backend=backend, **options))
    return deepagents.create_deep_agent(model, backend=backend, middleware=[files], permissions=agents_permissions)


def random_call(chance: random.Random, *, deep: bool) -> Call:
    path, other = (chance.choice(["", "./", "/" * deep]) + chance.choice(PATHS) for _ in range(2))
    text = chance.choice(["", "one\r\n", "one 日本語\0", f"one {chance.random()}"])
    of_deepagents: list[Call] = [
        ("write_file", {"file_path": path, "content": text}),
        ("edit_file", {"file_path": path, "old_string": "one", "new_string": text}),
        ("delete", {"file_path": path}),
    ]
    of_toolkit: list[Call] = [
        ("write_file", {"file_path": path, "text": text, "append": chance.random() < 0.5}),
        ("copy_file", {"source_path": path, "destination_path": other}),
        ("move_file", {"source_path": path, "destination_path": other}),
        ("file_delete", {"file_path": path}),
    ]
    return chance.choice(of_deepagents if deep else of_toolkit)


def plant(place: Path, chance: random.Random) -> Path:
    (place / "root/old").mkdir(parents=True)
    (place / "outside").write_text("one")
    for name, content in FILES.items():
        (place / "root" / name).write_bytes(content)
        (place / "root" / name).chmod(chance.choice([0o600, 0o644, 0o755]))
    (place / "root/link").symlink_to("plain.txt")
    (place / "root/up").symlink_to("..")
    return place / "root"


@pytest.fixture(autouse=True)
def _copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_STATE_FOLDER", str(tmp_path / "state"))


def edit_and_fail(
    sagas: Countermand, place: Path, seed: str, build: Callable[[Path, Editor], Any], *, deep: bool
) -> str:
    """Returns the saga's state. In every third one, a person changes a file that the agent has written."""
    chance = random.Random(seed)
    root = plant(place, chance)
    before, mine = hashes(place), list[Path]()

    def fail() -> None:
        changed = sorted(name for name, _ in hashes(place).items() - before.items() if (place / name).is_file())
        assert changed
        if int(place.name) % 3 == 2:
            mine.append(place / chance.choice(changed))
            mine[0].write_text("a person's work")
        raise LookupError

    turns: list[Turn] = [[random_call(chance, deep=deep) for _ in range(chance.randint(1, 3))] for _ in range(6)]
    last: Call = ("write_file", {"file_path": "last/file", "content" if deep else "text": "x"})
    agent = build(root, Editor(turns=[*turns, [last], fail]))
    with pytest.raises(SagaRolledBack) as raised, sagas.transaction(rollback="on_error"):
        sagas.wrap(agent).invoke({"messages": ["Edit."]})

    report = raised.value.report
    assert isinstance(raised.value.__cause__, LookupError), seed
    if mine:
        assert mine[0].read_text() == "a person's work", seed
        assert f"later change: {mine[0]} " in report.model_dump_json(), seed
    else:
        assert hashes(place) == before, seed
    return report.state


@pytest.mark.parametrize("kit", ["deepagents", "toolkit"])
def test_a_rollback_restores_the_tree_or_reports_the_conflict(
    sagas: Countermand, tmp_path: Path, request: pytest.FixtureRequest, kit: str, *, full: bool
) -> None:
    def with_toolkit(root: Path, model: Editor) -> Any:
        tools = undoable(request.getfixturevalue("toolkit")(root_dir=str(root)).get_tools())
        return import_module("langchain.agents").create_agent(model, tools)

    seed, deep, rounds = request.config.getoption("--hypothesis-seed"), kit == "deepagents", 20 if full else 1
    states = [
        edit_and_fail(sagas, tmp_path / str(no), f"{seed}.{no}", deep_agent if deep else with_toolkit, deep=deep)
        for no in range(3 * rounds)
    ]

    assert states == ["compensated", "compensated", "needs_attention"] * rounds


async def test_the_calls_of_a_subagent_are_undone_in_an_async_run(sagas: Countermand, tmp_path: Path) -> None:
    root = plant(tmp_path / "tree", random.Random(0))
    before = hashes(root)

    class Delegating(Editor):
        @override
        def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
            write: Call = ("write_file", {"file_path": "/plain.txt", "content": "new"})
            is_subagent = any(message.text == "Write." for message in messages)
            return Editor._generate(Editor(turns=[[write]]) if is_subagent else self, messages)

    def fail() -> None:
        raise LookupError((root / "plain.txt").read_text())

    model = Delegating(turns=[[("task", {"subagent_type": "general-purpose", "description": "Write."})], fail])
    with pytest.raises(LookupError, match=r"^new"):
        await sagas.wrap(deep_agent(root, model)).ainvoke({"messages": ["Edit."]})

    assert hashes(root) == before


def test_the_permissions_of_the_middleware_still_apply(sagas: Countermand, tmp_path: Path) -> None:
    root = plant(tmp_path / "tree", random.Random(0))
    before = hashes(root)
    rule = import_module("deepagents").FilesystemPermission(operations=["write"], paths=["/old/**"], mode="deny")
    model = Editor(turns=[[("write_file", {"file_path": "old/binary", "content": "x"})]])

    answer = sagas.wrap(deep_agent(root, model, permissions=[rule])).invoke({"messages": ["Edit."]})

    assert any("permission denied" in message.text for message in answer["messages"])
    assert hashes(root) == before


def test_the_permissions_of_the_agent_apply_and_its_writes_are_undone(sagas: Countermand, tmp_path: Path) -> None:
    root = plant(tmp_path / "tree", random.Random(0))
    before = hashes(root)
    rule = import_module("deepagents").FilesystemPermission(operations=["write"], paths=["/old/**"], mode="deny")

    def fail() -> None:
        raise LookupError([path for path in ("new.txt", "old/new.txt") if (root / path).exists()])

    writes: list[Turn] = [
        [("write_file", {"file_path": path, "content": "x"})] for path in ("/new.txt", "/old/new.txt")
    ]
    agent = deep_agent(root, Editor(turns=[*writes, fail]), agents_permissions=[rule])

    with pytest.raises(LookupError, match=r"^\['new\.txt'\]"):
        sagas.wrap(agent).invoke({"messages": ["Edit."]})
    assert hashes(root) == before
