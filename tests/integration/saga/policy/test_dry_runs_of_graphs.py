# The lambdas here have no annotations.
# pyright: reportUnknownLambdaType=false
"""Dry runs of graphs and blocks, and the agent that a call names."""

import asyncio
from typing import Any

import pytest
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from pydantic import BaseModel

from countermand import Countermand, CountermandError, Policy, compensable, irreversible, read_only
from countermand.agents.chat.client import ChatClient
from countermand.tools import ToolDeclarationError
from tests.support.own_graphs import GO, NAMES_SUBAGENTS, THREAD, Desk, chain

DRY: Any = {"configurable": {"thread_id": "1", "dry_run": True}}


class Seat(BaseModel):
    seat_id: str


@pytest.mark.real_temporal
@pytest.mark.parametrize("asynchronous", [False, True])
def test_a_dry_run_has_a_plan_and_leaves_provider_and_thread_alone(
    sagas: Countermand, desk: Desk, asynchronous: bool
) -> None:
    @irreversible
    def announce(what: str) -> str:
        desk.made.append(what)
        return "sent"

    graph = desk.agent("book:a", "announce:b", tools=[announce], checkpointer=InMemorySaver(), name="travel desk")
    agent = sagas.wrap(graph, check=lambda _state, _report: False)
    agent.update_state(THREAD, {"messages": [("user", "hello"), ("ai", "hi")]}, "model")
    before = [*agent.get_state_history(THREAD)]
    result = asyncio.run(agent.ainvoke(GO, DRY)) if asynchronous else agent.invoke(GO, DRY)
    report = sagas.report(result)
    assert report
    assert [(line.agent, line.tool, line.args, bool(line.asks), line.point_of_no_return) for line in report.plan] == [
        ("travel-desk", "book", {"what": "a"}, False, False),
        ("travel-desk", "announce", {"what": "b"}, True, True),
    ]
    assert [result["messages"][place].text for place in (0, -2)] == ["hello", "planned-2"]
    assert (desk.made, report.steps, [*agent.get_state_history(THREAD)]) == ([], (), before)


def test_a_block_gets_typed_results_and_reads_only_what_is_real(sagas: Countermand) -> None:
    read: list[str] = []

    def release(result: Seat) -> None:
        raise AssertionError(result)

    @compensable(undo=release)
    def reserve(row: int) -> Seat:
        raise AssertionError(row)

    @read_only
    def look_up(seat: str) -> str:
        read.append(seat)
        return "free"

    with sagas.transaction(dry_run=True) as saga:
        seat = reserve(1)
        assert seat == Seat(seat_id="planned-1")
        look_up("7a")
        look_up(seat.seat_id)
    assert saga.report
    assert ([line.tool for line in saga.report.plan], read) == (["reserve"], ["7a"])


def test_the_policy_judges_a_dry_run(sagas: Countermand, desk: Desk) -> None:
    result = sagas.wrap(desk.agent("book:a"), policy=Policy(tools=())).invoke(GO, DRY)
    assert "policy allows" in result["messages"][2].text


def test_a_dry_run_refuses_what_could_have_an_effect(sagas: Countermand, desk: Desk) -> None:
    @tool
    def wire(what: str) -> str:
        """Has no declaration."""
        desk.made.append(what)
        return "sent"

    graph = desk.agent("wire:a", tools=[wire])
    with pytest.raises(ToolDeclarationError, match="'wire' is not declared"):
        sagas.wrap(graph).invoke(GO, DRY)
    with pytest.raises(ValueError, match="idempotency_key"):
        sagas.wrap(graph).invoke(GO, {"configurable": {"dry_run": True, "idempotency_key": "k"}})
    with pytest.raises(CountermandError, match="whole saga"), sagas.transaction():
        sagas.wrap(desk.agent("book:a")).invoke(GO, DRY)
    inner = desk.agent("book:a", checkpointer=InMemorySaver())

    def delegate(_state: object) -> None:
        inner.invoke(GO, {"configurable": {"thread_id": "own"}})

    with pytest.raises(CountermandError, match="thread of its own"):
        sagas.wrap(chain(delegate)).invoke(GO, DRY)
    assert desk.made == []
    sagas.wrap(graph, reads=["wire"]).invoke(GO, DRY)
    assert desk.made == ["a"]


async def test_a_served_graph_has_a_dry_run(sagas: Countermand, desk: Desk) -> None:
    served = sagas.serve(desk.agent("book:a"), name="planner")
    chat = ChatClient(client=await sagas.client(), task_queue=sagas.task_queue, session="dry", model="", graph=served)
    result = await chat.plan("go")
    assert ([(line.agent, line.tool) for line in result.plan], desk.made) == ([("planner", "book")], [])


@pytest.mark.skipif(not NAMES_SUBAGENTS, reason="this LangGraph does not name a subgraph's agent")
def test_a_step_names_the_agent_that_chose_it(sagas: Countermand, desk: Desk) -> None:
    clerk = desk.agent("book:b", name="clerk")
    graph = sagas.wrap(chain(desk.agent("book:a", name="boss"), lambda _: clerk.invoke(GO)))
    with sagas.transaction() as saga:
        graph.invoke(GO)
    assert saga.report is not None
    assert [step.agent for step in saga.report.steps] == ["boss", "clerk"]
