"""However a tool was registered, plans can call it, and another process can revoke its calls in their context."""

import importlib
import uuid
from collections.abc import Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest
from langgraph.prebuilt import ToolNode

from countermand import Call, Countermand, compensable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.toolset import bound
from countermand.settings import Settings
from tests.support.own_graphs import GO, chain, simulated_settings

REGION = ContextVar("region", default="home")
MOORED: set[tuple[str, str]] = set()


def cast_off(call: Call) -> None:
    MOORED.discard((REGION.get(), call.args["boat"]))


@compensable(undo=cast_off)
def moor(boat: str) -> None:
    MOORED.add((REGION.get(), boat))


def application(way: str, settings: Settings) -> Countermand:
    given = [moor] if way == "constructor" else []
    sagas = Countermand(*given, name="harbour", undo_context=[REGION], settings=settings)
    if way == "add":
        sagas.add(moor)
    if way == "wrap":
        sagas.wrap(chain(ToolNode([moor])))
    return sagas


@pytest.mark.parametrize("way", ["constructor", "add", "wrap"])
def test_a_registered_tool_is_revoked_elsewhere(way: str, tmp_path: Path) -> None:
    MOORED.clear()
    settings = simulated_settings(tmp_path)
    with application(way, settings) as first, bound(REGION, "north"), first.transaction() as saga:
        moor("Fram")
    assert {("north", "Fram")} == MOORED

    with application(way, settings) as second:
        second.revoke(saga.id, by="grace", reason="wrong berth")

    assert not MOORED


def test_the_process_that_has_called_an_unregistered_module_level_tool_can_revoke(tmp_path: Path) -> None:
    MOORED.clear()
    with application("none", simulated_settings(tmp_path)) as sagas:
        with sagas.transaction() as saga:
            moor("Fram")
        sagas.revoke(saga.id, by="grace", reason="wrong berth")

    assert not MOORED


APPLICATION = """
from countermand import Countermand, compensable
from tests.integration.tools.test_registry import MOORED, SETTINGS
from tests.support.own_graphs import chain


class Harbour:
    def __init__(self, owner):
        self.owner = owner
        self.tool = compensable(undo=self.cast_off)(self.NAME)

    def NAME(self, boat: str) -> None:
        MOORED.add((self.owner, boat))

    def cast_off(self, call):
        MOORED.remove((self.owner, call.args["boat"]))


sagas = Countermand(name="harbour", settings=SETTINGS[-1])
"""
SETTINGS: list[Settings] = []


@pytest.fixture
def import_app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Any]:
    MOORED.clear()
    SETTINGS.append(simulated_settings(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)  # pyright: ignore[reportUnknownMemberType]
    name = f"moor_{uuid.uuid4().hex}"

    def import_with(source: str) -> Any:
        (tmp_path / f"{name}.py").write_text(f"{APPLICATION}\n{source}".replace("NAME", name))
        return importlib.import_module(name)

    return import_with


@pytest.mark.parametrize(
    "source",
    [
        pytest.param("tool = Harbour('all').tool\ndef get_tool(): return tool", id="from another function"),
        pytest.param("harbour = Harbour('all')\ndef get_tool(): return harbour.tool", id="from an object"),
        pytest.param("tools = [Harbour('all').tool]\ndef get_tool(): return tools[0]", id="a method in a list"),
    ],
)
def test_a_tool_that_an_import_declares_registers_itself(import_app: Callable[[str], Any], source: str) -> None:
    app = import_app(f"{source}\ngraph = chain(lambda _: get_tool()('Fram'))")
    with Countermand(name="harbour", settings=SETTINGS[-1]) as other_process:
        report = other_process.report(other_process.wrap(app.graph).invoke(GO))
    assert report
    assert {("all", "Fram")} == MOORED

    with app.sagas:
        app.sagas.revoke(report.id, by="grace", reason="wrong berth")

    assert not MOORED


def test_a_users_own_tool_is_rejected_if_an_imported_namesake_would_undo_it(import_app: Callable[[str], Any]) -> None:
    app = import_app("harbours = {'alice': Harbour('alice')}")

    with app.sagas, pytest.raises(ToolDeclarationError, match="another tool named"), app.sagas.transaction():
        app.Harbour("bob").tool("Fram")

    assert not MOORED


@pytest.mark.parametrize(
    "source",
    [
        pytest.param("harbours = [Harbour('alice'), Harbour('bob')]", id="one for each user"),
        pytest.param("harbours = [Harbour('alice')]\nassert not sagas.tools.find('NAME')", id="while it serves"),
    ],
)
def test_an_import_registers_no_tool_that_may_be_one_users(import_app: Callable[[str], Any], source: str) -> None:
    app = import_app(f"{source}\nharbours.append(Harbour('carol'))")

    assert app.sagas.tools.find(app.harbours[0].tool.name) is None
