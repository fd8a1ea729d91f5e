"""A handoff happens or returns an error, and no result that it drops leads to a second effect."""

from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import wrap_tool_call
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from countermand import Countermand, SagaRolledBack, SagaState
from order_desk.handoffs import handoff, next_agent
from tests.support.models.agency import Diligent
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain

BOOK_AND_TRANSFER = ["book:flight", "transfer_to_hotels"]
BOOK_BOTH = ["book:flight", "book:hotel"]
APPROVE: Any = Command(resume={"decisions": [{"type": "approve"}]})


def by_command(agent: str, *, passes_history: bool = True) -> BaseTool:
    @tool(f"transfer_to_{agent}", description="Hand over.")
    def transfer(runtime: ToolRuntime[Any, MessagesState]) -> Command[str]:
        messages = runtime.state["messages"] if passes_history else runtime.state["messages"][-1:]
        done = ToolMessage("Transferred.", tool_call_id=runtime.tool_call_id)
        return Command(graph=Command.PARENT, goto=agent, update={"messages": [*messages, done]})

    return transfer


def with_one_tool_node(model: Any, tools: list[Any], **options: Any) -> Any:
    """An agent in which one task makes all calls of a message."""
    builder: Any = StateGraph(MessagesState).add_node("tools", ToolNode(tools, **options))
    builder.add_node("model", lambda state: {"messages": [model.invoke(state["messages"])]})
    builder.add_edge(START, "model").add_conditional_edges("model", tools_condition)
    return builder.add_edge("tools", "model").compile()


def team(desk: Desk, front: Any, hotel_duties: list[str], *, router: Any = None) -> Any:
    builder: Any = StateGraph(MessagesState).add_node("front", front).add_edge(START, "front")
    builder.add_node("hotels", create_agent(Diligent(duties=hotel_duties), [desk.book, handoff("taxis", [])]))
    builder.add_conditional_edges("hotels", next_agent)
    builder.add_node("taxis", create_agent(Diligent(duties=["book:taxi"]), [desk.book]))
    if router:
        builder.add_conditional_edges("front", router)
    return builder.compile(InMemorySaver())


@pytest.mark.parametrize("approval", ["never", "always"])
@pytest.mark.parametrize("make_agent", [create_agent, with_one_tool_node])
@pytest.mark.parametrize("reads", [["transfer_to_*"], []], ids=["listed", "unlisted"])
def test_a_booking_next_to_a_handoff_is_made_once(
    sagas: Countermand, reads: list[str], make_agent: Any, approval: str
) -> None:
    desk = Desk(approval=approval)
    front = make_agent(Diligent(duties=BOOK_AND_TRANSFER), [desk.book, by_command("hotels")])
    graph = sagas.wrap(team(desk, front, BOOK_BOTH), reads=reads)

    result = graph.invoke(GO, THREAD)
    while "__interrupt__" in result:
        result = graph.invoke(Command(resume={result["__interrupt__"][0].id: APPROVE.resume}), THREAD)

    assert desk.made == desk.booked == ["flight", "hotel"]


@pytest.mark.parametrize("make_agent", [create_agent, with_one_tool_node])
@pytest.mark.parametrize(("reads", "cause"), [(["transfer_to_*"], "repeated on its own"), ([], "handoff has dropped")])
def test_a_run_does_not_commit_without_its_handoff_or_a_result(
    sagas: Countermand, desk: Desk, make_agent: Any, reads: list[str], cause: str
) -> None:
    front = make_agent(Scripted(script=["book:flight transfer_to_hotels:"]), [desk.book, by_command("hotels")])

    with pytest.raises(SagaRolledBack, match=cause):
        sagas.wrap(team(desk, front, ["book:hotel"]), reads=reads).invoke(GO, THREAD)

    assert (desk.made[0], desk.booked) == ("flight", [])


@pytest.mark.parametrize(
    ("hotel_duties", "booked"), [(BOOK_BOTH, ["flight", "flight", "hotel"]), (["book:hotel"], ["flight", "hotel"])]
)
def test_a_handoff_may_leave_out_a_result_that_the_model_has_read(
    sagas: Countermand, desk: Desk, hotel_duties: list[str], booked: list[str]
) -> None:
    """As in the plain graph, the next agent's equal call is another call."""
    model = Diligent(duties=BOOK_AND_TRANSFER, one_at_a_time=True)
    front = create_agent(model, [desk.book, by_command("hotels", passes_history=False)])

    sagas.wrap(team(desk, front, hotel_duties)).invoke(GO, THREAD)

    assert sorted(desk.made) == desk.booked == booked


@pytest.mark.parametrize("books_first", [False, True])
def test_a_handoff_drops_a_parallel_question_unless_a_call_depends_on_it(
    sagas: Countermand, desk: Desk, *, books_first: bool
) -> None:
    def ask(_state: object) -> None:
        if books_first:
            desk.book("flight")
        interrupt("By the window?")

    front: Any = StateGraph(MessagesState)
    front.add_node(ask).add_edge(START, "ask").add_edge(START, "leave")
    front.add_node("leave", lambda _: Command(graph=Command.PARENT, goto="hotels"))
    graph = sagas.wrap(team(desk, front.compile(), BOOK_BOTH), on_interrupt="hold")

    result = graph.invoke(GO, THREAD)
    assert ("__interrupt__" in result) is books_first
    if books_first:
        result = graph.invoke(APPROVE, THREAD)

    assert result.report.state is SagaState.COMMITTED
    assert sorted(desk.made) == desk.booked == ["flight", "hotel"]


def test_each_run_of_a_team_makes_its_own_calls(sagas: Countermand, desk: Desk) -> None:
    model = Diligent(duties=BOOK_AND_TRANSFER, one_at_a_time=True)
    agents = team(desk, create_agent(model, [desk.book, by_command("hotels", passes_history=False)]), [])

    def serve_passenger(_state: object) -> None:
        agents.invoke(GO)

    sagas.wrap(chain(serve_passenger, serve_passenger)).invoke(GO)

    assert desk.booked == ["flight", "flight"]


def test_a_tool_node_that_would_raise_the_error_hands_off(sagas: Countermand, desk: Desk) -> None:
    tools = [desk.book, by_command("hotels")]
    front = with_one_tool_node(Diligent(duties=BOOK_AND_TRANSFER), tools, handle_tool_errors=False)

    sagas.wrap(team(desk, front, BOOK_BOTH), reads=["transfer_to_*"]).invoke(GO, THREAD)

    assert desk.made == desk.booked == ["flight", "hotel"]


def test_an_agent_that_hands_off_may_have_a_router(sagas: Countermand, desk: Desk) -> None:
    front = create_agent(Diligent(duties=BOOK_AND_TRANSFER, one_at_a_time=True), [desk.book, by_command("hotels")])

    sagas.wrap(team(desk, front, BOOK_BOTH, router=lambda _: END)).invoke(GO, THREAD)

    assert desk.made == desk.booked == ["flight", "hotel"]


@pytest.mark.parametrize("make_agent", [create_agent, with_one_tool_node])
@pytest.mark.parametrize("reads", [[], ["transfer_to_cabs"]])
def test_a_run_does_not_commit_if_one_of_two_handoffs_is_dropped(
    sagas: Countermand, desk: Desk, make_agent: Any, reads: list[str]
) -> None:
    model = Diligent(duties=["transfer_to_hotels", "transfer_to_cabs"])
    to_cabs = by_command("taxis").model_copy(update={"name": "transfer_to_cabs"})
    front = make_agent(model, [by_command("hotels"), to_cabs])

    with pytest.raises(SagaRolledBack, match="several handoffs"):
        sagas.wrap(team(desk, front, ["book:hotel"]), reads=reads).invoke(GO, THREAD)

    assert (len(desk.made), desk.booked) == (1, [])


def test_our_handoff_needs_no_reads_and_only_the_first_of_two_happens(sagas: Countermand, desk: Desk) -> None:
    model = Diligent(duties=[*BOOK_AND_TRANSFER, "transfer_to_taxis"])
    front = create_agent(model, [desk.book, handoff("hotels", []), handoff("taxis", [])])

    graph = team(desk, front, [*BOOK_BOTH, "transfer_to_taxis"], router=next_agent)

    result = sagas.wrap(graph, undeclared="refuse").invoke(GO, THREAD)

    succeeded = [each.name for each in result["messages"] if isinstance(each, ToolMessage) and each.status != "error"]
    assert succeeded == ["book", "transfer_to_hotels", "book", "transfer_to_taxis", "book"]
    assert desk.made == desk.booked == ["flight", "hotel", "taxi"]


def test_a_node_that_leaves_its_graph_drops_the_result_of_a_parallel_node(sagas: Countermand, desk: Desk) -> None:
    front: Any = StateGraph(MessagesState).add_edge(START, "book").add_edge(START, "leave")
    front.add_node("book", lambda _: {"messages": [str(desk.book("flight"))]})
    front.add_node("leave", lambda _: Command(graph=Command.PARENT, goto="hotels"))

    sagas.wrap(team(desk, front.compile(), BOOK_BOTH)).invoke(GO, THREAD)

    assert desk.made == desk.booked == ["flight", "hotel"]


def test_a_result_that_a_middleware_replaces_by_an_error_is_not_booked_again(sagas: Countermand, desk: Desk) -> None:
    outages = ["the log is down"]

    @wrap_tool_call
    def log(request: Any, handler: Any) -> Any:
        result = handler(request)
        return ToolMessage(outages.pop(), tool_call_id=result.tool_call_id, status="error") if outages else result

    agent: Any = sagas.wrap(create_agent(Diligent(duties=["book:flight"]), [desk.book], middleware=[log]))

    assert agent.invoke(GO).report.state is SagaState.COMMITTED
    assert desk.made == desk.booked == ["flight"]
