"""With which tool a process undoes the call of another, and when it warns that there is none."""

import sys
import uuid
from collections.abc import Callable
from types import ModuleType
from typing import Any, NoReturn

import pytest
from langchain.agents.middleware import AgentMiddleware
from langgraph.prebuilt import ToolNode
from typing_extensions import override

from countermand import Countermand, Toolset, compensable
from countermand.agents.calls.known_tools import KnownTools
from countermand.saga.model.errors import ToolDeclarationError
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.declaring import declare_typed
from countermand.tools.langchain.saga_tool import SagaTool
from tests.support.own_graphs import chain

NewTool = Callable[[], SagaTool]
Hold = Callable[..., None]


@pytest.fixture
def new_tool() -> NewTool:
    """Makes tools that have one name, and an account each."""
    name = f"book_{uuid.uuid4().hex}"

    def make() -> SagaTool:
        account: list[str] = []

        def book(what: str) -> None:
            account.append(what)

        def cancel(what: str) -> None:
            account.remove(what)

        book.__name__ = name
        return compensable(undo=cancel)(book)

    return make


@pytest.fixture
def hold(monkeypatch: pytest.MonkeyPatch) -> Hold:
    """Imports a module that has a value at its top level."""

    def import_module(value: object, name: str = "", file: str | None = None) -> None:
        module = ModuleType(name or f"module_{uuid.uuid4().hex}")
        vars(module).update(value=value, __file__=file)
        monkeypatch.setitem(sys.modules, module.__name__, module)

    return import_module


@pytest.fixture
def known() -> KnownTools:
    return KnownTools(Toolset())


def agent_with(tool: SagaTool) -> Any:
    return chain(ToolNode([tool]))


def middleware_with(tool: SagaTool) -> object:
    middleware = AgentMiddleware[Any, Any]()
    middleware.tools = [tool]
    return middleware


PLACES: dict[str, Callable[[SagaTool], object]] = {
    "variable": lambda tool: tool,
    "list": lambda tool: [print, tool],
    "tuple": lambda tool: (tool,),
    "toolset": Toolset,
    "middleware": middleware_with,
    "graph": agent_with,
    "subgraph": lambda tool: chain(agent_with(tool)),
}


@pytest.mark.parametrize("place", PLACES)
def test_a_tool_at_the_top_level_is_found(known: KnownTools, new_tool: NewTool, hold: Hold, place: str) -> None:
    tool = new_tool()
    hold(PLACES[place](tool))

    assert known.find(tool.name) is tool.declaration


def test_the_tool_of_one_user_is_not_found_even_in_a_cache(known: KnownTools, new_tool: NewTool, hold: Hold) -> None:
    tool = new_tool()
    hold({"alice": tool, "bob": [tool], "carol": agent_with(tool)})

    assert known.find(tool.name) is None


def test_an_ambiguous_name_is_not_guessed_until_one_is_added(known: KnownTools, new_tool: NewTool, hold: Hold) -> None:
    first = new_tool()
    hold(first)
    assert known.find(first.name) is first.declaration

    hold(new_tool())
    assert known.find(first.name) is None

    known.add(Toolset(first))
    assert known.find(first.name) is first.declaration


def test_one_tool_that_is_declared_twice_is_not_ambiguous(known: KnownTools, new_tool: NewTool, hold: Hold) -> None:
    tool = new_tool().declaration
    hold([declare_typed(tool), declare_typed(tool)])

    assert known.find(tool.name) is tool
    assert namesakes.variants(tool.name) == [tool]


def test_a_script_that_imports_itself_has_its_tools_once(known: KnownTools, new_tool: NewTool, hold: Hold) -> None:
    imported = new_tool()
    hold(new_tool(), "__main__", "/srv/app.py")
    hold(imported, "app", "/srv/app.py")

    assert known.find(imported.name) is imported.declaration


def test_the_search_wakes_no_lazy_module_or_proxy(
    known: KnownTools, new_tool: NewTool, hold: Hold, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Proxy:
        @override
        def __getattribute__(self, name: str) -> NoReturn:
            raise AssertionError(name)

    class Lazy(Proxy, ModuleType):  # pyright: ignore[reportUnsafeMultipleInheritance]
        pass

    tool = new_tool()
    hold([Proxy(), tool])
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "lazy", Lazy("lazy"))
        found = known.find(tool.name)

    assert found is tool.declaration


def test_an_added_tool_is_replaced_only_after_a_close(new_tool: NewTool) -> None:
    sagas = Countermand(name="adding")
    second = new_tool()
    sagas.add(new_tool())
    with pytest.raises(ToolDeclarationError, match="another tool named"):
        sagas.add(second)

    sagas.close()
    sagas.add(second)

    assert sagas.tools.named(second.name) is second.declaration


def test_only_a_tool_that_others_would_not_find_warns_and_only_once(
    known: KnownTools, new_tool: NewTool, caplog: pytest.LogCaptureFixture
) -> None:
    tool = new_tool()
    KnownTools(Toolset(tool)).warn_if_unknown(tool.declaration)
    assert caplog.messages == []

    known.warn_if_unknown(tool.declaration)
    known.warn_if_unknown(new_tool().declaration)

    (warning,) = caplog.messages
    assert tool.name in warning
    assert "sagas.add(" in warning


def test_a_tool_that_a_namesake_would_undo_warns(
    known: KnownTools, new_tool: NewTool, hold: Hold, caplog: pytest.LogCaptureFixture
) -> None:
    hold(new_tool())

    known.warn_if_unknown(new_tool().declaration)

    assert "another tool of the same name" in caplog.text


def test_the_tools_of_one_factory_are_one_variant_of_their_name(new_tool: NewTool) -> None:
    tools = [new_tool(), new_tool()]

    assert len(namesakes.variants(tools[0].name)) == 1
