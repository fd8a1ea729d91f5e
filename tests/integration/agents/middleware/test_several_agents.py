"""The agents of a graph share one saga and have limits of their own."""

from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.graph import START, MessagesState, StateGraph

from countermand import Countermand, Limit, Limits, Policy, SagaRolledBack
from countermand.agents import TurnMiddleware
from countermand.saga import CauseKind
from order_desk.handoffs import handoff, next_agent
from tests.support.own_graphs import GO, Desk, Scripted


def two_agents(sagas: Countermand, desk: Desk, model: Scripted) -> Any:
    middleware = [TurnMiddleware(max_model_calls=6)]
    graph: Any = StateGraph(MessagesState)
    graph.add_node(create_agent(model, [desk.book, handoff("back", ["book"])], middleware=middleware, name="front"))
    graph.add_node(create_agent(model, [desk.book], middleware=middleware, name="back"))
    graph.add_edge(START, "front")
    graph.add_conditional_edges("front", next_agent)
    limits = Limits(agents={"front": {"book": Limit(count=1)}, "back": {"book": Limit()}})
    return sagas.wrap(graph.compile(), policy=Policy(limits=limits))


@pytest.mark.real_temporal
def test_the_calls_of_all_agents_commit_together(sagas: Countermand, desk: Desk) -> None:
    graph = two_agents(sagas, desk, Scripted(script=["book:flight", "transfer_to_back:", "book:hotel", "book:taxi"]))

    state = graph.invoke(GO)

    report = sagas.report(state)
    assert report is not None
    assert [step.agent for step in report.steps] == ["front", "back", "back"]
    assert (state["messages"][-1].text, desk.booked) == ("Done.", ["flight", "hotel", "taxi"])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("script", "made", "cause"),
    [
        ("book:flight transfer_to_back: book:car", ["flight"], CauseKind.REFUSED),
        ("book:flight book:hotel", ["flight"], CauseKind.REFUSED),
        ("book:flight transfer_to_back: book:a book:b book:c book:d", ["flight", *"abcd"], CauseKind.LIMIT),
    ],
    ids=["a colleague fails", "an agent's limit", "too many model calls"],
)
def test_a_failure_undoes_the_calls_of_all_agents(
    sagas: Countermand, desk: Desk, *, script: str, made: list[str], cause: CauseKind
) -> None:
    with pytest.raises(SagaRolledBack) as caught:
        two_agents(sagas, desk, Scripted(script=script.split())).invoke(GO)

    assert caught.value.report.cause is not None
    assert (caught.value.report.cause.kind, desk.made, desk.booked) == (cause, made, [])


def test_a_handoff_cuts_off_no_call_of_its_message(sagas: Countermand, desk: Desk) -> None:
    graph = two_agents(sagas, desk, Scripted(script=["transfer_to_back: book:flight", "book:hotel"]))

    with pytest.raises(SagaRolledBack):
        graph.invoke(GO)

    assert (desk.made, desk.booked) == (["flight"], [])


def test_an_agent_without_an_entry_in_the_limits_can_not_call_a_limited_tool(sagas: Countermand, desk: Desk) -> None:
    policy = Policy(limits=Limits(agents={"clerk": {"book": Limit(count=1)}}))
    misspelled = create_agent(Scripted(script=["book:flight"]), [desk.book], name="klerk")

    state = sagas.wrap(misspelled, policy=policy).invoke(GO)

    assert "clerk" in state["messages"][-2].text
    assert desk.made == []
