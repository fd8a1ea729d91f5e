"""LangGraph's support tutorial gives its ``ToolNode`` a fallback, which also catches interrupts."""

from typing import Any

import pytest
from langchain.agents.middleware import wrap_tool_call
from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphInterrupt
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from countermand import Countermand, Policy, compensable, irreversible
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, Scripted, chain


def report_error(state: Any) -> dict[str, object]:
    calls = state["messages"][-1].tool_calls
    return {"messages": [ToolMessage(f"Error: {state['error']!r}", tool_call_id=call["id"]) for call in calls]}


def support_bot(desk: Desk, calls: str) -> Any:
    def assistant(state: MessagesState) -> dict[str, object]:
        return {"messages": [Scripted(script=[calls]).invoke(state["messages"])]}

    tools: Any = ToolNode([desk.book]).with_fallbacks([RunnableLambda(report_error)], exception_key="error")
    builder = StateGraph(MessagesState).add_node(assistant).add_node("tools", tools)
    builder.add_edge(START, "assistant").add_conditional_edges("assistant", tools_condition)
    return builder.add_edge("tools", "assistant").compile(InMemorySaver())


@pytest.mark.parametrize("items", [["flight"], ["flight", "hotel"]])
@pytest.mark.parametrize("at_once", [1, 8])
def test_a_fallback_does_not_swallow_an_approval(
    sagas: Countermand, desk: Desk, items: list[str], at_once: int
) -> None:
    bot = support_bot(desk, " ".join(f"book:{item}" for item in items)).with_config(max_concurrency=at_once)
    graph = sagas.wrap(bot, policy=Policy(approvals={"book": "always"}))

    result = graph.invoke(GO, THREAD)
    assert desk.made == []
    assert "Error" not in str(result["messages"])
    for _ in items:
        (asked,) = result["__interrupt__"]
        result = graph.invoke(Command(resume={asked.id: {"decisions": [{"type": "approve"}]}}), THREAD)

    assert (result.report.state, sorted(desk.made), desk.cancelled) == ("committed", items, [])
    assert "Error" not in str(result["messages"])


@pytest.mark.parametrize("instead", ["flight", "train"])
def test_code_that_takes_an_approval_for_an_error_makes_no_further_call(
    sagas: Countermand, desk: Desk, instead: str
) -> None:
    def travel(_state: MessagesState) -> None:
        try:
            desk.book("flight")
        except GraphInterrupt:
            desk.book(instead)

    plain = chain(travel, checkpointer=InMemorySaver())
    graph = sagas.wrap(plain, policy=Policy(approvals={"book": "always"}), rollback="on_error")

    graph.invoke(GO, THREAD)
    result = graph.invoke(Command(resume={"decisions": [{"type": "approve"}]}), THREAD)

    assert (result.report.state, desk.made) == ("committed", ["flight"])


@wrap_tool_call
def catch_all(request: Any, handler: Any) -> Any:
    try:
        return handler(request)
    except GraphInterrupt:
        return ToolMessage("Error", tool_call_id=request.tool_call["id"])


def test_a_call_that_waits_for_a_siblings_approval_is_made_despite_a_middleware(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="never", **RAISES)
    def mail(what: str) -> dict[str, int]:
        return desk.reserve(what)

    agent = desk.agent("book:flight mail:ticket", tools=[mail], middleware=[catch_all], checkpointer=InMemorySaver())
    graph = sagas.wrap(agent, policy=Policy(approvals={"book": "always"}))

    graph.invoke(GO, THREAD)
    result = graph.invoke(Command(resume={"decisions": [{"type": "approve"}]}), THREAD)

    assert (result.report.state, desk.made) == ("committed", ["flight", "ticket"])


def test_a_call_that_waits_for_a_siblings_question_is_made_despite_a_middleware(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), interrupts_first=True, **RAISES)
    def seat(what: str) -> dict[str, int]:
        return desk.reserve(interrupt(f"Which seat on the {what}?"))

    @irreversible(approval="never", **RAISES)
    def mail(what: str) -> dict[str, int]:
        return desk.reserve(what)

    agent = desk.agent(
        "seat:train mail:ticket", tools=[seat, mail], middleware=[catch_all], checkpointer=InMemorySaver()
    )
    graph = sagas.wrap(agent)

    (question,) = graph.invoke(GO, THREAD)["__interrupt__"]
    result = graph.invoke(Command(resume="window"), THREAD)

    assert question.value == "Which seat on the train?"
    assert (result.report.state, desk.made) == ("committed", ["window", "ticket"])
