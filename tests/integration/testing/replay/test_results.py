"""A replay notices a real tool's other result, a changed prompt, and what it can't compare."""

import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import count
from typing import Annotated, Any, NotRequired

import pytest
from langchain.agents import AgentState, create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import ToolMessage
from langchain_core.tools import InjectedToolCallId, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.config import get_store
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command

from countermand import Call, Countermand, compensable
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep
from countermand.testing.replay.bundle import load_bundle
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.recording import ALL, recorded
from tests.support.declarations import RAISES

STEPS = (
    ScriptStep(calls=(ScriptCall(tool="quote"),)),
    ScriptStep(calls=(ScriptCall(tool="book", args={"day": "2027-01-05", "covers": 2}),)),
    ScriptStep(say="Booked."),
)


def diner(sagas: Countermand, bugs: dict[str, object], prompt: str = "Book tables.") -> Any:
    def quote() -> dict[str, object]:
        """Quote the deposit."""
        return {"price": bugs.get("price", 20)}

    @compensable(undo=lambda _: None, **RAISES)
    def book(day: str, covers: int) -> dict[str, object]:
        generated = {"booking_id": uuid.uuid4().hex, "created_at": datetime.now(UTC).isoformat()}
        generated |= {name: str(bugs[name]) for name in ("points", "table_id") if name in bugs}
        return {"day": bugs.get("day", day), "covers": bugs.get("covers", covers), **generated}

    tools: list[Callable[..., object] | Any] = [quote, book]
    agent = create_agent(ScriptedModel(steps=STEPS), tools, system_prompt=prompt, checkpointer=InMemorySaver())
    return sagas.wrap(agent)


async def test_a_real_result_may_differ_only_in_ids_and_times(sagas: Countermand) -> None:
    bugs: dict[str, object] = {}
    graph = diner(sagas, bugs)
    path = await recorded(sagas, graph, "A table")
    replay_bundle(graph, path, recorded=["*", "!*"])

    for name, field, value in [("book", "covers", 3), ("book", "day", "2027-01-06"), ("quote", "price", 30)]:
        bugs.clear()
        bugs[field] = value
        with pytest.raises(AssertionError, match=rf"{name}\(.*\) has another result"):
            replay_bundle(graph, path, recorded=["*", "!*"])


async def test_a_changed_number_that_is_only_guessed_to_be_an_id_fails(sagas: Countermand) -> None:
    bugs: dict[str, object] = {"points": 120, "table_id": 41}
    graph = diner(sagas, bugs)
    path = await recorded(sagas, graph, "A table")

    bugs["table_id"] = 42
    replay_bundle(graph, path, recorded=["*", "!*"])
    bugs["points"] = 130
    with pytest.raises(AssertionError, match="may be no ids: 120 to 130"):
        replay_bundle(graph, path, recorded=["*", "!*"])
    replay_bundle(graph, path, recorded=["*", "!*"], volatile=r"(?<=points: )\d+|(?<=\"points\": \")\d+")


async def test_a_changed_number_is_an_id_if_the_state_has_a_new_row_under_it(sagas: Countermand) -> None:
    rows: dict[int, str] = {}
    numbers = count(41)

    def cancel(call: Call[int]) -> None:
        del rows[call.result]

    @compensable(undo=cancel, **RAISES)
    def book(day: str) -> int:
        rows[number := next(numbers)] = day
        return number

    model = ScriptedModel.calling("book", {"day": "Monday"})
    graph = sagas.wrap(create_agent(model, [book], checkpointer=InMemorySaver()))
    path = await recorded(sagas, graph, "A table")

    for _ in range(2):
        replay_bundle(graph, path, state=rows.copy)

    assert (rows, next(numbers)) == ({41: "Monday"}, 44)


async def test_a_changed_prompt_gives_a_note_and_another_date_does_not(sagas: Countermand) -> None:
    path = await recorded(sagas, diner(sagas, {}, "Book tables. It is 2027-01-01 09:30."), "A table")

    later = replay_bundle(diner(sagas, {}, "Book tables. It is 2027-02-03 17:45."), path, recorded=ALL)
    changed = replay_bundle(diner(sagas, {}, "Never book tables. It is 2027-01-01 09:30."), path, recorded=ALL)

    assert "system prompt" not in str(later)
    assert "the system prompt of the node 'model' has changed" in str(changed)


def help_desk(sagas: Countermand, bugs: dict[str, Any], **options: Any) -> Any:
    @tool
    def page() -> str:
        """Page the staff."""
        return "paged"

    @tool
    def route(call_id: Annotated[str, InjectedToolCallId]) -> Command[Any]:
        """Choose the desk."""
        for _ in range(bugs.get("pages", 1)):
            page.invoke({})
        reply = ToolMessage(bugs.get("text", "routed"), tool_call_id=call_id, id=uuid.uuid4().hex)
        return Command(update={"desk": bugs.get("desk", "sales"), "messages": [reply]}, goto=bugs.get("goto", ()))

    class State(AgentState[Any]):
        desk: NotRequired[str]

    model = ScriptedModel(steps=(ScriptStep(calls=(ScriptCall(tool="route"),)), ScriptStep(say="Hello.")))
    return sagas.wrap(create_agent(model, [route, page], state_schema=State, checkpointer=InMemorySaver()), **options)


@pytest.mark.parametrize("bug", [{"desk": "refunds"}, {"text": "lost"}, {"goto": "model"}], ids=str)
async def test_a_changed_command_of_an_undeclared_tool_is_noticed(sagas: Countermand, bug: dict[str, str]) -> None:
    bugs: dict[str, Any] = {}
    graph = help_desk(sagas, bugs)
    path = await recorded(sagas, graph, "Help")
    assert "Command" not in str(replay_bundle(graph, path, recorded=["*", "!route"]))

    bugs.update(bug)

    with pytest.raises(AssertionError, match=r"route\(\) has another result"):
        replay_bundle(graph, path, recorded=["*", "!route"])


async def test_a_bundle_without_commands_passes_and_says_so(sagas: Countermand) -> None:
    graph = help_desk(sagas, {})
    path = await recorded(sagas, graph, "Help")
    bundle = load_bundle(path)
    (message,) = bundle.messages
    calls = tuple(call for call in message.tool_calls if call.tool != "route")
    earlier = message.model_copy(update={"tool_calls": calls})
    bundle.model_copy(update={"messages": (earlier,)}).save(path)

    assert "Not tested: the Commands of route" in str(replay_bundle(graph, path, recorded=["*", "!route"]))


@pytest.mark.parametrize("page", ["page", "!page"])
async def test_a_second_equal_call_of_an_undeclared_tool_is_noticed(sagas: Countermand, page: str) -> None:
    path = await recorded(sagas, help_desk(sagas, {}), "Help")
    replay_bundle(help_desk(sagas, {"pages": 2}, reads=["page"]), path, recorded=["*", "!route", page])

    with pytest.raises(AssertionError, match=r"page\(\) is called once more"):
        replay_bundle(help_desk(sagas, {"pages": 2}), path, recorded=["*", "!route", page])


def guarded(sagas: Countermand, ask: Callable[[FakeListChatModel], object]) -> Any:
    model = FakeListChatModel(responses=["harmless"])

    def guard(state: MessagesState) -> None:  # noqa: ARG001 - LangGraph's name
        ask(model)

    return sagas.wrap(StateGraph(MessagesState).add_node(guard).add_edge(START, "guard").compile(InMemorySaver()))


async def test_a_model_call_with_its_own_callbacks_is_recorded(sagas: Countermand) -> None:
    graph = guarded(sagas, lambda model: model.invoke("Is it safe?", {"callbacks": []}))

    path = await recorded(sagas, graph, "A table")

    assert [call.node for call in load_bundle(path).model_calls] == ["guard"]
    assert replay_bundle(graph, path, recorded=ALL).verdict == "passed"


async def test_a_model_call_that_no_recording_can_have_is_named(sagas: Countermand) -> None:
    with ThreadPoolExecutor() as pool:
        graph = guarded(sagas, lambda model: pool.submit(model.invoke, "Is it safe?").result())
        path = await recorded(sagas, graph, "A table")

        with pytest.raises(AssertionError, match=r"the prompt 'Is it safe\?' can't be recorded"):
            replay_bundle(graph, path, recorded=ALL)


async def test_a_tool_that_writes_to_the_graphs_store_does_not_pass_untested(sagas: Countermand) -> None:
    @compensable(undo=lambda _: None)
    def remember(dish: str) -> None:
        get_store().put(("dishes",), dish, {})

    model = ScriptedModel.calling("remember", {"dish": "soup"})
    graph = sagas.wrap(create_agent(model, [remember], checkpointer=InMemorySaver(), store=InMemoryStore()))
    path = await recorded(sagas, graph, "I like soup")

    with pytest.raises(AssertionError, match=r"remember\(dish='soup'\) writes to LangGraph's store"):
        replay_bundle(graph, path, recorded=["*", "!*"])
