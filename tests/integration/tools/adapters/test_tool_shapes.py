"""Tools as people write them: the model sees the same as without Countermand, and the undo gets the same result."""

from contextlib import suppress
from datetime import date
from decimal import Decimal
from typing import Annotated, Any, override

import pytest
from langchain.agents import create_agent
from langchain.tools import InjectedState, InjectedStore, InjectedToolCallId, ToolRuntime
from langchain_core.documents import Document
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool, InjectedToolArg, StructuredTool, Tool, tool
from langchain_core.utils.function_calling import convert_to_openai_tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, interrupt

from countermand import Call, Countermand, CountermandError, FrozenModel, SagaRolledBack, StepContext, compensable
from countermand.testing import ScriptedModel
from countermand.tools import JsonObject
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Scripted, chain

DAY = date(2030, 1, 1)


def plain(what: str) -> str:
    return what


def date_argument(what: date, until: date = DAY) -> int:
    return (until - what).days


def returns_none(what: str) -> None:
    assert what


def tool_runtime(what: str, runtime: ToolRuntime[None, Any]) -> str:
    return f"{what} {runtime.tool_call_id}"


def injected_state(what: str, state: Annotated[dict[str, Any], InjectedState]) -> str:
    return f"{what} {list(state)}"


def injected_store(what: str, store: Annotated[Any, InjectedStore()]) -> str:
    return f"{what} {type(store)}"


def injected_call_id(what: str, call_id: Annotated[str, InjectedToolCallId]) -> str:
    return f"{what} {call_id}"


def user_from_config(what: str, config: RunnableConfig) -> str:
    return f"{what} {config.get('configurable', {})['user_id']}"


def returns_date(what: str) -> object:
    return {what: DAY}


def returns_decimal(what: str) -> object:
    return {what: Decimal("9.50")}


def returns_sql_rows(what: str) -> object:
    return [(1, what)]


def returns_documents(what: str) -> object:
    return [Document(what)]


def returns_command(what: str, runtime: ToolRuntime[None, Any]) -> Command[Any]:
    return Command(update={"messages": [ToolMessage(what, tool_call_id=runtime.tool_call_id)]})


def with_artifact(what: str) -> tuple[str, object]:
    return what, {"day": DAY}


class Subclass(BaseTool):
    name: str = "subclass"
    description: str = "Book."

    @override
    def _run(self, what: str) -> str:
        return what


TOOLS: list[BaseTool] = [
    *map(tool(description="Book."), (plain, date_argument, returns_none, tool_runtime, injected_state, injected_store)),
    *map(tool(description="Book."), (injected_call_id, user_from_config, returns_date, returns_decimal)),
    *map(tool(description="Book."), (returns_sql_rows, returns_documents, returns_command)),
    tool(description="Book.", response_format="content_and_artifact")(with_artifact),
    StructuredTool(
        name="json_schema",
        description="Book.",
        args_schema={"type": "object", "properties": {"what": {"type": "string"}}},
        func=plain,
    ),
    Subclass(),
    tool("direct", description="Book.", return_direct=True)(plain),
]


async def _conversation(tools: list[Any], sagas: Countermand | None = None, *, asynchronous: bool) -> list[object]:
    model = Scripted(script=[f"{shape.name}:2029-12-24" for shape in tools])
    agent: Any = create_agent(model, tools, store=InMemoryStore())
    agent = sagas.wrap(agent) if sagas else agent
    config = {"configurable": {"user_id": "u42"}}
    state = await agent.ainvoke(GO, config) if asynchronous else agent.invoke(GO, config)
    return [list(state), *(message.model_dump(exclude={"id"}) for message in state["messages"])]


@pytest.mark.real_temporal
@pytest.mark.parametrize("asynchronous", [False, True])
async def test_every_shape_works_as_before_and_is_undone(sagas: Countermand, asynchronous: bool) -> None:
    undone: list[object] = []
    seen: list[object] = []

    def undo(call: Call[object]) -> None:
        undone.append(call.result)

    tools = [Tool("single_input", plain, "Book."), *TOOLS]
    declared = [compensable(undo=undo, refusals=())(shape) for shape in tools]
    with suppress(SagaRolledBack), sagas.transaction():
        seen = await _conversation(declared, sagas, asynchronous=asynchronous)
        raise LookupError

    assert seen == await _conversation(tools, asynchronous=asynchronous)
    assert list(map(convert_to_openai_tool, declared[1:])) == list(map(convert_to_openai_tool, TOOLS))
    assert len(undone) == len(tools)
    for result in (
        {"2029-12-24": DAY},
        {"2029-12-24": Decimal("9.50")},
        [Document("2029-12-24")],
        [(1, "2029-12-24")],
        None,
    ):
        assert result in undone


class Thing(FrozenModel):
    what: str


def test_a_tool_of_a_toolset_works_in_a_graph(sagas: Countermand) -> None:
    held: dict[str, Thing | None] = {}

    def put_back(call: Call) -> None:
        held[call.key] = None

    @compensable(undo=put_back, **RAISES).on_worker
    async def take_thing(call: StepContext, what: str) -> Thing:
        held[call.key] = Thing(what=what)
        return Thing(what=what)

    agent = create_agent(Scripted(script=["take_thing:map", "!"]), [take_thing])
    with pytest.raises(SagaRolledBack), sagas.transaction():
        sagas.wrap(agent).invoke(GO)

    assert list(held.values()) == [None]


def test_a_recorded_result_that_can_not_be_restored_rolls_back_although_its_error_is_handled(
    sagas: Countermand,
) -> None:
    held: list[str] = []

    def release(call: Call) -> None:
        held.remove(call.args["what"])

    @compensable(undo=release, refusals=())
    def hold(what: str) -> object:
        held.append(what)
        return object()

    def node(_state: object) -> None:
        with suppress(CountermandError):
            hold("seat")
        interrupt("Go on?")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    with sagas.transaction():
        graph.invoke(GO, THREAD)

    with pytest.raises(SagaRolledBack), sagas.transaction():
        graph.invoke(Command(resume=True), THREAD)

    assert held == []


@pytest.mark.parametrize("invalid", [{}, {"what": 5}, {"what": "seat", "why": "a holiday"}])
def test_the_model_can_correct_arguments_that_do_not_fit_a_json_schema(sagas: Countermand, invalid: JsonObject) -> None:
    held: list[object] = []

    def release(call: Call) -> None:
        held.remove(call.args["what"])

    def hold(**given: object) -> None:
        held.append(given.get("what"))

    schema = {"type": "object", "properties": {"what": {"type": "string"}}, "required": ["what"]}
    declared = compensable(undo=release, refusals=())(
        StructuredTool(name="hold", description="Hold.", args_schema=schema, func=hold)
    )
    model = ScriptedModel.calling("hold", invalid, {"what": "seat"})

    messages = sagas.wrap(create_agent(model, [declared])).invoke(GO)["messages"]

    assert ([message.status for message in messages if message.type == "tool"], held) == (
        ["error", "success"],
        ["seat"],
    )


def test_a_declared_function_keeps_its_docstring_and_the_order_of_its_parameters(sagas: Countermand) -> None:
    done: list[tuple[str, int]] = []

    @compensable(undo=lambda _: done.clear())
    def finish(user: Annotated[str, InjectedToolArg], task: int) -> None:
        """Mark a task as done."""
        done.append((user, task))

    with sagas.transaction():
        finish("ada", 1)
        finish("ada", task=2)
        with pytest.raises(TypeError, match="multiple values for argument 'user'"):
            finish("ada", 3, user="bob")

    assert done == [("ada", 1), ("ada", 2)]
    assert finish.__doc__ == "Mark a task as done."
