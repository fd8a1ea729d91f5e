# The lambdas here have no annotations, and LangGraph is partly untyped.
# pyright: reportUnknownLambdaType=false, reportUnknownVariableType=false
"""A graph goes back within its saga."""

from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, RetryPolicy, interrupt

from countermand import Countermand, KeepOpenMiddleware, SagaRolledBack, SagaState
from countermand.agents import undo_to
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, chain

RETRY = RetryPolicy(initial_interval=0, jitter=False, retry_on=LookupError)


def back_to(step_no: int | None) -> str:
    return undo_to.invoke({"step_no": step_no})


def test_a_call_after_its_undo_is_a_new_step_and_the_saga_commits(sagas: Countermand, desk: Desk) -> None:
    with sagas.transaction():
        desk.book("a")
        desk.book("b")
        assert back_to(None) == "1. book(what='a'): done\n2. book(what='b'): done"
        assert "there is no step 7" in back_to(7)
        assert back_to(1).endswith("2. book(what='b'): undone")
        desk.book("b")
    assert (desk.made, desk.cancelled) == (["a", "b", "b"], [1])


async def test_a_model_goes_back_also_to_an_earlier_message(sagas: Countermand, desk: Desk) -> None:
    agent = create_agent(
        Obedient(script=()), [desk.book, undo_to], middleware=[KeepOpenMiddleware()], checkpointer=InMemorySaver()
    )
    agent = sagas.wrap(agent, keep_open=timedelta(minutes=1), undeclared="refuse")
    for text in ("book:a book:b", "undo_to:1 book:c", "undo_to:2 book:b commit_transaction:"):
        message: Any = {"messages": [text]}
        await agent.ainvoke(message, THREAD)
    report = await sagas.athread_report(agent, THREAD)
    assert (report and report.state, desk.booked, desk.cancelled) == (SagaState.COMMITTED, ["a", "b"], [1, 2])


@pytest.mark.parametrize("how", ["retry", "resume"])
def test_a_repeated_undo_leaves_later_steps_alone(sagas: Countermand, desk: Desk, how: str) -> None:
    tries: list[object] = []

    def node(_state: object) -> None:
        desk.book("a")
        back_to(0)
        tries.append(desk.book("a"))
        if len(tries) == 1:
            raise LookupError if how == "retry" else interrupt("?")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=RETRY))
    graph.invoke(GO, THREAD)
    if how == "resume":
        graph.invoke(Command(resume=True), THREAD)
    assert (desk.made, desk.cancelled, tries) == (["a", "a"], [0], [{"number": 1}] * 2)


@pytest.mark.parametrize(("second_try", "cause"), [("", "without undo_to"), ("b", "after other calls")])
def test_a_retry_that_misjudges_what_is_undone_does_not_commit(
    sagas: Countermand, desk: Desk, second_try: str, cause: str
) -> None:
    def node(_state: object) -> None:
        if not desk.cancelled:
            back_to(0)
            raise LookupError
        if second_try:
            desk.book(second_try)
            back_to(0)

    with pytest.raises(SagaRolledBack, match=cause):
        sagas.wrap(chain(lambda _: desk.book("a") and None, node, retry_policy=RETRY)).invoke(GO)
    assert desk.booked == []


@pytest.mark.parametrize(("step_no", "booked"), [(0, ["train"]), (1, [])])
def test_only_starting_over_drops_a_refusal(sagas: Countermand, desk: Desk, step_no: int, booked: list[str]) -> None:
    def node(_state: object) -> None:
        back_to(step_no)
        desk.book("train")

    graph = sagas.wrap(chain(desk.agent("book:a", "book:car"), node), on_rollback="return")
    graph.invoke(GO)
    assert desk.booked == booked


def test_a_parallel_call_is_not_undone(sagas: Countermand, desk: Desk) -> None:
    def book(_state: object) -> None:
        desk.book("a")

    def undo(_state: object) -> None:
        assert "call it alone" in back_to(0)

    builder: Any = StateGraph(MessagesState)
    builder.add_node(book).add_node(undo).add_edge(START, "book").add_edge(START, "undo")
    sagas.wrap(builder.compile()).invoke(GO, {"max_concurrency": 1})
    assert desk.booked == ["a"]
