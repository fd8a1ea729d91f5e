"""The ``@task``s and subgraphs of code that runs again, where a program does not do the same each time.

The generated programs always do, and cover the rest.
"""

from concurrent.futures import wait
from contextlib import suppress
from itertools import count
from typing import Any

import pytest
from langchain_core.messages import HumanMessage
from langchain_core.runnables import RunnableLambda
from langchain_core.runnables.config import ContextThreadPoolExecutor
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphInterrupt
from langgraph.func import entrypoint, task
from langgraph.types import Command, RetryPolicy, interrupt

from countermand import Countermand, CountermandError, SagaRolledBack, ToolRefused, compensable, irreversible
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, answering, chain

YES: Any = Command(resume="yes")
APPROVE = {"decisions": [{"type": "approve"}]}
AT_ONCE = RetryPolicy(initial_interval=0, jitter=False)


def as_child(kind: str, code: Any) -> Any:
    """A function that runs code as a ``@task`` or as a subgraph."""
    if kind == "task":
        return lambda: task(code)(None).result()
    return lambda: chain(code).invoke(GO)


@pytest.mark.real_temporal
@pytest.mark.parametrize("kind", ["task", "subgraph"])
def test_a_retry_runs_its_children_again_so_that_it_can_reject_their_results(
    sagas: Countermand, desk: Desk, kind: str
) -> None:
    drafts: list[str] = []

    def book_and_draft(_state: object) -> None:
        desk.book("seat")
        drafts.append("good" if drafts else "bad")

    def node(_state: object) -> None:
        as_child(kind, book_and_draft)()
        if drafts[-1] == "bad":
            raise ConnectionError
        interrupt("send it?")
        as_child(kind, lambda _: desk.book("stamp") and None)()

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE), on_interrupt="hold")
    for given in (GO, YES):
        graph.invoke(given, THREAD)

    assert (drafts, desk.made, desk.booked) == (["bad", "good"], ["seat", "stamp"], ["seat", "stamp"])


@pytest.mark.parametrize("kind", ["task", "subgraph"])
def test_an_effect_that_only_a_retry_has_had_is_not_committed_unseen(sagas: Countermand, kind: str) -> None:
    """The resumed node gets the stored result of the first attempt, whose call was refused."""
    desk = Desk()
    refusals = [ToolRefused("not yet")]
    attempts = count()

    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def book(what: str) -> dict[str, int]:
        if refusals:
            raise refusals.pop()
        return desk.reserve(what)

    def try_to_book(_state: object) -> None:
        with suppress(ToolRefused):
            book("seat")

    def node(_state: object) -> None:
        as_child(kind, try_to_book)()
        if next(attempts) == 0:
            raise ConnectionError
        interrupt("done?")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack):
        graph.invoke(YES, THREAD)

    assert (desk.made, desk.booked) == (["seat"], [])


@pytest.mark.parametrize("kind", ["task", "subgraph"])
def test_a_resumed_node_that_skips_a_child_does_not_commit_its_effect(
    sagas: Countermand, desk: Desk, kind: str
) -> None:
    runs = count()

    def node(_state: object) -> None:
        if next(runs) == 0:
            as_child(kind, lambda _: desk.book("seat") and None)()
        interrupt("a room too?")
        desk.book("room")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    with pytest.raises(SagaRolledBack, match="repeated without that call"):
        graph.invoke(YES, THREAD)

    assert desk.booked == []


def look_up_once(kind: str, outages: list[Exception]) -> None:
    """Optional work, whose failure its caller ignores."""

    def look_up(_state: object) -> None:
        if outages:
            raise outages.pop()

    with suppress(ConnectionError):
        task(look_up)(None).result() if kind == "task" else chain(look_up).invoke({"messages": ["look up"]})


@pytest.mark.parametrize("failing", ["task", "subgraph"])
@pytest.mark.parametrize("kind", ["task", "subgraph"])
def test_a_child_after_an_unrelated_failure_keeps_the_result_that_a_person_has_confirmed(
    sagas: Countermand, desk: Desk, failing: str, kind: str
) -> None:
    outages: list[Exception] = [ConnectionError()]
    quotes: list[str] = []

    def quote(_state: object) -> None:
        quotes.append(f"quote {len(quotes) + 1}")

    def node(_state: object) -> None:
        look_up_once(failing, outages)
        as_child(kind, quote)()
        interrupt(quotes[-1])
        desk.book(quotes[-1])

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    for given in (GO, YES):
        graph.invoke(given, THREAD)

    assert desk.booked == ["quote 1"]


@pytest.mark.parametrize("failing", ["task", "subgraph"])
def test_a_subgraph_keeps_its_memory_after_an_unrelated_failure(sagas: Countermand, desk: Desk, failing: str) -> None:
    outages: list[Exception] = []
    clerk = chain(lambda state: desk.book(f"invoice {len(state['messages'])}") and None, checkpointer=True)

    def node(_state: object) -> None:
        look_up_once(failing, outages)
        clerk.invoke({"messages": ["the next invoice"]})

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()))
    graph.invoke(GO, THREAD)
    outages.append(ConnectionError())
    graph.invoke(GO, THREAD)

    assert desk.booked == ["invoice 1", "invoice 2"]


def test_a_retry_that_skips_a_subgraph_with_a_memory_does_not_commit(sagas: Countermand, desk: Desk) -> None:
    outages: list[Exception] = []
    clerk = chain(lambda _: desk.book("invoice") and None, checkpointer=True)

    def node(_state: object) -> None:
        desk.book("order")
        if outages:
            raise outages.pop()
        clerk.invoke(GO)

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE))
    graph.invoke(GO, THREAD)
    outages.append(ConnectionError())
    with pytest.raises(CountermandError, match="has run no node"):
        graph.invoke(GO, THREAD)

    assert desk.booked == ["invoice", "order"]


def test_a_paused_subgraph_goes_on_in_a_retry_of_its_resumed_node(sagas: Countermand, desk: Desk) -> None:
    outages: list[Exception] = []
    drafts = count(1)
    trip = chain(lambda _: desk.book(f"draft {next(drafts)}") and None, lambda _: interrupt("sure?") and None)

    def node(state: Any) -> None:
        if outages:
            raise outages.pop()
        trip.invoke(state)

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    outages.append(ConnectionError())
    graph.invoke(YES, THREAD)

    assert (desk.made, desk.booked) == (["draft 1"], ["draft 1"])


def test_a_subgraph_is_stopped_if_it_would_lose_its_memory(sagas: Countermand, desk: Desk) -> None:
    outages: list[Exception] = [ConnectionError()]
    clerk = chain(lambda _: desk.book("invoice") and None, checkpointer=True)

    def node(_state: object) -> None:
        look_up_once("subgraph", outages)
        clerk.invoke({"messages": ["look up"]})

    with pytest.raises(CountermandError, match="without its memory"):
        sagas.wrap(chain(node, checkpointer=InMemorySaver())).invoke(GO, THREAD)

    assert desk.made == []


@pytest.mark.parametrize("kind", ["task", "subgraph"])
def test_the_result_of_a_fallback_is_not_taken_for_that_of_the_next_child(
    sagas: Countermand, desk: Desk, kind: str
) -> None:
    outages = [ConnectionError()]

    def work(state: Any) -> None:
        job = state["messages"][-1].text
        if job == "first choice" and outages:
            raise outages.pop()
        if job == "hotel":
            desk.book(job)

    def run(job: str) -> None:
        given = {"messages": [HumanMessage(job)]}
        task(work)(given).result() if kind == "task" else chain(work).invoke(given)

    def node(_state: object) -> None:
        desk.book("flight")
        try:
            run("first choice")
        except ConnectionError:
            run("second choice")
        interrupt("a hotel too?")
        run("hotel")

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver()), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    with pytest.raises(CountermandError, match="may take one for the other"):
        graph.invoke(YES, THREAD)

    assert (desk.made, desk.booked) == (["flight"], [])


def test_a_retry_of_an_interrupt_repeats_no_effect(sagas: Countermand, desk: Desk) -> None:
    """By default, ``with_retry()`` takes an interrupt for an error."""
    trip = chain(
        lambda _: desk.book("seat") and None, lambda _: interrupt("a room too?") and desk.book("room") and None
    )
    retried = trip.with_retry(wait_exponential_jitter=False)

    outer = chain(lambda state: retried.invoke(state), checkpointer=InMemorySaver())  # noqa: PLW0108 - a node that calls it
    graph = sagas.wrap(outer, on_interrupt="hold")
    result = graph.invoke(GO, THREAD)
    while asked := result.get("__interrupt__"):
        result = graph.invoke(Command(resume={each.id: "yes" for each in asked}), THREAD)

    assert (desk.made, desk.booked) == (["seat", "room"], ["room", "seat"])


def answer_all(sagas: Countermand, code: Any, answer: object = "yes") -> object:
    """Run code as an entrypoint, answer its questions, and return the state of its saga."""
    plain: Any = entrypoint(checkpointer=InMemorySaver())(lambda _: {"result": code()})
    graph = sagas.wrap(plain, on_interrupt="hold")
    result = graph.invoke(GO, THREAD)
    while asked := result.get("__interrupt__"):
        result = graph.invoke(Command(resume={each.id: answer for each in asked}), THREAD)
    report = sagas.report(result)
    return report and report.state


def trip_task(desk: Desk) -> Any:
    """A ``@task`` that asks between two bookings."""
    return task(name="trip")(lambda _: [desk.book("seat"), interrupt("a room too?"), desk.book("room")])


def test_a_task_that_starts_after_an_equal_one_has_paused_is_no_retry(sagas: Countermand, desk: Desk) -> None:
    trip = trip_task(desk)

    def two_trips() -> object:
        first = trip("Rome")
        wait([first])
        second = trip("Rome")
        return [first.result(), second.result()]

    assert (answer_all(sagas, two_trips), desk.booked) == ("committed", ["room", "room", "seat", "seat"])


@pytest.mark.parametrize("as_runnable", [RunnableLambda, tool])
def test_with_retry_around_a_task_that_asks_commits_each_effect_once(
    sagas: Countermand, desk: Desk, as_runnable: Any
) -> None:
    def travel(city: str) -> object:
        """Book a trip."""
        return trip_task(desk)(city).result()

    retried = as_runnable(travel).with_retry(wait_exponential_jitter=False)

    state = answer_all(sagas, lambda: retried.invoke("Rome"))

    assert (state, desk.made, desk.booked) == ("committed", ["seat", "room"], ["room", "seat"])


@pytest.mark.parametrize("in_node", [False, True])
@pytest.mark.parametrize("kind", ["task", "subgraph"])
@pytest.mark.parametrize("reaction", ["try again", "with_retry", "give up"])
def test_code_that_catches_a_childs_interrupt_still_asks_its_question(
    sagas: Countermand, desk: Desk, kind: str, reaction: str, *, in_node: bool
) -> None:
    def book_trip(_given: object) -> None:
        desk.book("seat")
        desk.book(interrupt("What else?"))

    def trip(_given: object) -> None:
        task(book_trip)("Rome").result() if kind == "task" else chain(book_trip).invoke(GO)

    def travel(_state: object) -> Any:
        if reaction == "with_retry":
            return RunnableLambda(trip).with_retry(wait_exponential_jitter=False).invoke("Rome")
        with suppress(GraphInterrupt):
            return trip("Rome")
        return trip("Rome") if reaction == "try again" else {"messages": ["Sorry."]}

    saver = InMemorySaver()
    plain: Any = chain(travel, checkpointer=saver) if in_node else entrypoint(checkpointer=saver)(travel)
    graph = sagas.wrap(plain, on_interrupt="hold")

    paused = graph.invoke(GO, THREAD)
    assert {asked.value for asked in paused["__interrupt__"]} == {"What else?"}
    assert "Sorry." not in str(paused)

    graph.invoke(answering(graph, Command(resume="room")), THREAD)
    assert sagas.report(graph, THREAD).state == "committed"
    assert (desk.made, desk.booked) == (["seat", "room"], ["room", "seat"])


def test_code_that_takes_a_tasks_approval_for_an_error_repeats_no_effect(sagas: Countermand, desk: Desk) -> None:
    @irreversible(approval="always", **RAISES)
    def pay(what: str) -> dict[str, int]:
        return desk.reserve(what)

    trip: Any = task(name="trip")(lambda _: [desk.book("seat"), pay("fare")])

    def try_twice() -> object:
        with suppress(Exception):
            return trip("Rome").result()
        return trip("Rome").result()

    state = answer_all(sagas, try_twice, APPROVE)

    assert (state, desk.made, desk.booked) == ("committed", ["seat", "fare"], ["fare", "seat"])


@pytest.mark.parametrize("kind", ["subgraph", "approval", "runnable"])
def test_a_child_that_starts_after_an_equal_one_has_paused_has_effects_of_its_own(
    sagas: Countermand, desk: Desk, kind: str
) -> None:
    asked: list[object] = []

    @irreversible(approval="always", **RAISES)
    def pay(what: str) -> dict[str, int]:
        return desk.reserve(what)

    def trip(_state: object) -> None:
        desk.book("seat")
        pay("fare") if kind == "approval" else interrupt("a room too?")

    def two_trips(_given: object) -> None:
        if kind == "approval":
            wait([first := task(trip)(None)])
            task(trip)(None).result()
            first.result()
            return
        child: Any = chain(trip) if kind == "subgraph" else RunnableLambda(lambda _: task(trip)(None).result())
        with ContextThreadPoolExecutor(1) as one_at_a_time:
            for future in [one_at_a_time.submit(child.invoke, GO) for _ in range(2)]:
                future.result()

    graph = sagas.wrap(chain(two_trips, checkpointer=InMemorySaver()), on_interrupt="hold")
    result = graph.invoke(GO, THREAD)
    while open_ids := {each.id for each in result.get("__interrupt__", ())}:
        asked += open_ids
        result = graph.invoke(Command(resume=dict.fromkeys(open_ids, APPROVE)), THREAD)

    assert (result.report.state, desk.made.count("seat"), len(asked)) == ("committed", 2, 2)


def test_with_retry_around_several_tasks_repeats_none_that_had_finished(sagas: Countermand, desk: Desk) -> None:
    def travel(city: str) -> object:
        task(name="taxi")(lambda _: desk.book("taxi"))(city).result()
        return trip_task(desk)(city).result()

    retried = RunnableLambda(travel).with_retry(wait_exponential_jitter=False)

    assert (answer_all(sagas, lambda: retried.invoke("Rome")), desk.made) == ("committed", ["taxi", "seat", "room"])


def test_an_except_around_a_subgraph_does_not_swallow_an_approval(sagas: Countermand) -> None:
    desk = Desk(approval="always")

    def travel() -> None:
        try:
            chain(lambda _: desk.book("flight") and None).invoke(GO)
        except Exception:  # noqa: BLE001 - as applications do
            chain(lambda _: desk.book("train") and None).invoke(GO)

    assert (answer_all(sagas, travel, APPROVE), desk.made) == ("committed", ["flight"])


def test_a_task_that_starts_after_another_has_paused_asks_its_own_question(sagas: Countermand) -> None:
    @task
    def ask(question: str) -> object:
        return interrupt(question)

    def ask_both(_state: object) -> None:
        wait([first := ask("Window?")])
        ask("Meal?").result()
        first.result()

    plain = chain(ask_both, checkpointer=InMemorySaver())
    paused = sagas.wrap(plain).invoke(GO, THREAD)

    assert [asked.value for asked in paused["__interrupt__"]] == ["Meal?"]


def test_a_run_stops_if_langgraph_may_give_a_task_the_result_of_another(sagas: Countermand, desk: Desk) -> None:
    outages = [ConnectionError()]

    @task
    def book(what: str) -> object:
        return desk.book(what)

    def node(_state: object) -> None:
        book("flight").result()
        interrupt("sure?")
        if outages:
            raise outages.pop()
        interrupt("a hotel too?")
        book("hotel").result()

    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=AT_ONCE), on_interrupt="hold")
    graph.invoke(GO, THREAD)
    with pytest.raises(CountermandError, match="resumed, retried and resumed again"):  # noqa: PT012 - older releases ask once more
        while graph.invoke(YES, THREAD).get("__interrupt__"):
            pass

    assert (desk.made, desk.booked) == (["flight"], [])


@pytest.mark.parametrize(("how", "booked"), [("own loop", ["seat", "seat"]), ("with_retry", ["seat"])])
def test_a_subagent_that_gets_the_same_job_twice_books_twice_unless_it_is_retried(
    sagas: Countermand, desk: Desk, how: str, booked: list[str]
) -> None:
    agent = desk.agent("book:seat")
    rejections = [ValueError("its answer is not JSON")]

    def delegate(job: str) -> None:
        agent.invoke({"messages": [job]})
        if rejections:
            raise rejections.pop()

    def node(_state: object) -> None:
        if how == "with_retry":
            RunnableLambda(delegate).with_retry(wait_exponential_jitter=False).invoke("a seat")
            return
        with suppress(ValueError):
            delegate("a seat")
        delegate("a seat")

    sagas.wrap(chain(node)).invoke(GO)

    assert desk.made == desk.booked == booked
