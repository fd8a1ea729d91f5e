"""With which tool a process undoes the call of another, and when it warns that there is none."""

import sys
import uuid
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any, NoReturn, override

import pytest
from langgraph.prebuilt import ToolNode

from countermand import Call, Countermand, Toolset, compensable
from countermand.saga.model.errors import ToolDeclarationError
from countermand.tools import name_index
from countermand.tools.adapters.saga_tool import SagaTool
from countermand.tools.registry import ToolRegistry
from tests.support.own_graphs import chain

NewTool = Callable[[], SagaTool]
RunModule = Callable[..., dict[str, Any]]


@pytest.fixture
def new_tool() -> NewTool:
    """Makes tools that have one name, and an account each."""
    name = f"book_{uuid.uuid4().hex}"

    def make() -> SagaTool:
        account: list[str] = []

        def book(what: str) -> None:
            account.append(what)

        def cancel(call: Call) -> None:
            account.remove(call.args["what"])

        book.__name__ = name
        return compensable(undo=cancel)(book)

    return make


@pytest.fixture
def run_module(new_tool: NewTool) -> RunModule:
    """Runs source code as a module with an application of its own, and returns the module's variables."""

    def run(source: str, **given: object) -> dict[str, Any]:
        variables = globals() | {"__file__": uuid.uuid4().hex, "sagas": Countermand(name="app")}
        # The factory is a function of that module.
        variables["new_tool"] = FunctionType(new_tool.__code__, variables, closure=new_tool.__closure__)
        variables.update(given)
        exec(source, variables)  # noqa: S102
        return variables

    return run


def agent_with(tool: SagaTool) -> Any:
    return chain(ToolNode([tool]))


WRAP = "book = new_tool(); sagas.wrap(agent_with(book))"


@pytest.mark.parametrize(
    "source",
    [
        WRAP,
        "book = new_tool(); sagas.wrap(chain(agent_with(book)))",
        "book = new_tool(); (lambda: sagas.wrap(agent_with(book)))()",
        "tools = Toolset(new_tool()); sagas.wrap(agent_with(*tools.declared))",
    ],
)
def test_wrap_registers_a_module_level_tool(run_module: RunModule, source: str) -> None:
    assert len(run_module(source)["sagas"].tools) == 1


@pytest.mark.parametrize(
    "source",
    [
        "sagas.wrap(agent_with(new_tool()))",
        "cache = {'alice': new_tool()}; sagas.wrap(agent_with(cache['alice']))",
        "cache = []\ndef serve(): cache.append(new_tool()); sagas.wrap(agent_with(*cache))\nserve()",
        "alice, bob = new_tool(), new_tool(); sagas.wrap(agent_with(alice))",
        f"for user in ('alice', 'bob'): {WRAP}",
    ],
)
def test_wrap_does_not_register_the_tool_of_one_user(run_module: RunModule, new_tool: NewTool, source: str) -> None:
    assert run_module(source)["sagas"].tools.find(new_tool().name) is None


@pytest.mark.parametrize("holder", ["[{}]", "({},)"])
@pytest.mark.parametrize(("undo", "is_registered"), [("cancel", True), ("Account().cancel", False)])
def test_wrap_registers_a_listed_tool_that_can_hold_no_account(
    run_module: RunModule, holder: str, undo: str, *, is_registered: bool
) -> None:
    name = f"book_{uuid.uuid4().hex}"
    source = f"""
def {name}() -> None: ...
def cancel(call): ...
class Account:
    def cancel(self, call): ...
tools = {holder.format(f"compensable(undo={undo})({name})")}
sagas.wrap(agent_with(*tools))
"""

    assert (run_module(source)["sagas"].tools.find(name) is not None) == is_registered


@pytest.mark.parametrize("source", [WRAP, "book = new_tool()"])
def test_an_ambiguous_name_is_not_guessed_until_one_is_added(run_module: RunModule, source: str) -> None:
    sagas = Countermand(name="app")
    first = run_module(WRAP, sagas=sagas)["book"]
    second = run_module(source, sagas=sagas)["book"]
    assert sagas.tools.find(second.name) is None

    sagas.add(first)
    assert sagas.tools.find(first.name) is first.declaration


def test_two_applications_each_have_their_own_tool_of_one_name(run_module: RunModule) -> None:
    for module in [run_module(WRAP), run_module(WRAP)]:
        assert module["sagas"].tools.declared == [module["book"]]


def test_a_script_that_imports_itself_has_its_tools_once(run_module: RunModule) -> None:
    main = run_module(WRAP, __file__="app.py")
    imported = run_module(WRAP, __file__="app.py", sagas=main["sagas"])["book"]

    assert main["sagas"].tools.find(imported.name) is imported.declaration


def test_a_cell_of_a_notebook_that_runs_again_replaces_its_tool(run_module: RunModule) -> None:
    cell = "@compensable(undo=lambda _: None)\ndef rent_skis() -> None: ...\nsagas.wrap(agent_with(rent_skis))"
    notebook = run_module(cell)
    exec(cell, notebook)  # noqa: S102

    assert notebook["sagas"].tools.declared == [notebook["rent_skis"]]


def test_no_lazy_module_or_proxy_is_woken(run_module: RunModule, monkeypatch: pytest.MonkeyPatch) -> None:
    class Proxy:
        @override
        def __getattribute__(self, name: str) -> NoReturn:
            raise AssertionError(name)

    class Lazy(Proxy, ModuleType):
        pass

    assert run_module(WRAP, proxy=Proxy(), proxies=[Proxy()], lazy=Lazy("lazy"))["sagas"].tools
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "lazy", Lazy("lazy"))
        assert Countermand().task_queue


def test_add_registers_all_tools_of_a_graph(new_tool: NewTool) -> None:
    sagas = Countermand(name="adding")
    tool = new_tool()

    sagas.add(chain(agent_with(tool)))

    assert sagas.tools.declared == [tool]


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
    run_module: RunModule, caplog: pytest.LogCaptureFixture
) -> None:
    tool = run_module("reserve = new_tool()")["reserve"].declaration
    ToolRegistry(Toolset(tool)).record_call(tool)
    assert caplog.messages == []

    registry = ToolRegistry(Toolset())
    registry.record_call(tool)
    registry.record_call(tool)

    (warning,) = caplog.messages
    assert tool.name in warning
    assert warning.endswith("sagas.add(reserve)")
    assert registry.find(tool.name) is tool
    assert registry.is_missing_elsewhere(tool.name)


def test_a_call_that_a_namesake_would_undo_is_rejected(new_tool: NewTool) -> None:
    with pytest.raises(ToolDeclarationError, match="another tool named"):
        ToolRegistry(Toolset(new_tool())).record_call(new_tool().declaration)


def test_a_namesake_with_the_very_same_undo_may_stand_in(caplog: pytest.LogCaptureFixture) -> None:
    def rent() -> None: ...

    declare = compensable(undo=lambda _: None)
    ToolRegistry(Toolset(declare(rent))).record_call(declare(rent).declaration)

    assert caplog.messages == []


def test_the_tools_of_one_factory_are_one_variant_of_their_name(new_tool: NewTool) -> None:
    tools = [new_tool(), new_tool()]

    assert len(name_index.variants(tools[0].name)) == 1


@pytest.mark.parametrize(
    "node",
    [
        "def node(state): return agent_with(book).invoke(state)",
        "async def node(state): return [book(what) for what in state]",
        "class Desk:\n    def node(self, state): book('seat')\nnode = Desk().node",
        "tools = [book]\ndef node(state): ToolNode(tools).invoke(state)",
        "by_name = {'book': book}\ndef node(state): by_name['book']('seat')",
    ],
)
def test_wrap_registers_a_module_level_tool_that_a_node_names(run_module: RunModule, node: str) -> None:
    module = run_module(f"book = new_tool()\n{node}\nsagas.wrap(chain(chain(node)))")

    assert module["sagas"].tools.declared == [module["book"]]


@pytest.mark.parametrize(
    "node",
    [
        "cache = {'alice': new_tool()}\ndef node(state): cache[state['user']]('seat')",
        "cache = [new_tool()]\ndef node(state): cache[0]('seat')",
        "alice, bob = new_tool(), new_tool()\ndef node(state): alice('seat')",
        "book = new_tool()\ndef node(state): state['account'].book('seat')",
    ],
)
def test_wrap_registers_no_tool_of_a_node_that_may_be_another_users(
    run_module: RunModule, new_tool: NewTool, node: str
) -> None:
    assert run_module(f"{node}\nsagas.wrap(chain(node))")["sagas"].tools.find(new_tool().name) is None
