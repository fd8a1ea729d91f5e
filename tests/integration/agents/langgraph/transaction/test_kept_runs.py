"""``rollback=``: what undoes a run, and how a run is reported that has failed and stays in effect."""

import uuid
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import RetryPolicy

from countermand import (
    Countermand,
    Limit,
    Limits,
    Money,
    Policy,
    Principal,
    SagaRolledBack,
    ToolRefused,
    abort_transaction,
    compensable,
    irreversible,
)
from countermand.operations import ResidualAction, ResidualDecision, decide
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, asks, chain, says, simulated_settings


@pytest.mark.real_temporal
def test_a_failed_run_keeps_its_calls_tells_its_thread_and_can_be_revoked(sagas: Countermand) -> None:
    desk = Desk()
    agent = sagas.wrap(desk.agent("book:seat", "book:room", "!", checkpointer=InMemorySaver()), rollback="on_request")

    with pytest.raises(LookupError) as raised:
        agent.invoke(GO, THREAD)

    report = sagas.report(agent, THREAD)
    assert report
    assert (report.state, report.cause and report.cause.kind, desk.booked) == ("kept", "error", ["room", "seat"])
    assert "stay in effect: book(what='seat'), book(what='room')" in raised.value.__notes__[-1]

    answering = sagas.wrap(desk.agent(checkpointer=agent.checkpointer), rollback="on_request")
    *_, notice, _, _ = answering.invoke(GO, THREAD)["messages"]
    assert "was not completed" in notice.text


def test_a_kept_saga_is_revoked_like_a_committed_one(sagas: Countermand) -> None:
    desk = Desk()
    with Countermand(settings=sagas.settings, name=uuid.uuid4().hex) as own:
        own.add(desk.book)
        with suppress(LookupError), own.transaction(rollback="on_request") as saga:
            desk.book.invoke({"what": "seat"})
            raise LookupError
        assert desk.booked == ["seat"]

        assert (own.revoke(saga.id, by="ada", reason="not wanted").state, desk.booked) == ("compensated", [])


@pytest.mark.parametrize(
    ("rollback", "state", "booked"),
    [
        ("on_refusal", "compensated", []),
        ("on_error", "kept", ["notes", "plan", "report"]),
        ("on_request", "kept", ["notes", "plan", "report"]),
    ],
)
def test_a_failed_subagent_undoes_only_an_order(
    sagas: Countermand, desk: Desk, rollback: Any, state: str, booked: list[str]
) -> None:
    @tool
    def delegate() -> str:
        """Ask a subagent."""
        with suppress(LookupError):
            desk.agent("book:notes", "!").invoke(GO)
        return "It did not finish."

    lead = desk.agent("book:plan", "delegate:", "book:report", tools=[delegate])

    report = sagas.report(sagas.wrap(lead, rollback=rollback, on_rollback="return", reads=["delegate"]).invoke(GO))

    assert (report and report.state, desk.booked) == (state, booked)


def test_on_error_rolls_back_an_error_that_ends_the_run(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(LookupError):
        sagas.wrap(desk.agent("book:seat", "!"), rollback="on_error").invoke(GO)

    assert (desk.made, desk.booked) == (["seat"], [])


@pytest.mark.parametrize("then", ["Sorry.", LookupError()])
def test_an_abort_is_a_request_also_if_an_error_follows(sagas: Countermand, desk: Desk, then: Any) -> None:
    model = says(asks("book", what="seat"), asks("abort_transaction", reason="wrong day"), then)
    agent = sagas.wrap(create_agent(model, [desk.book, abort_transaction]), rollback="on_request")

    with pytest.raises((SagaRolledBack, LookupError)):
        agent.invoke(GO)

    assert (desk.made, desk.booked) == (["seat"], [])


@pytest.mark.parametrize("rooms", [[], ["room"]])
def test_an_abort_after_a_resume_undoes_the_whole_run(sagas: Countermand, desk: Desk, rooms: list[str]) -> None:
    bookings = [asks("book", what=room) for room in rooms]
    model = says(asks("book", what="seat"), LookupError(), *bookings, asks("abort_transaction", reason="no"), "Sorry.")
    graph = create_agent(model, [desk.book, abort_transaction], checkpointer=InMemorySaver())
    with Countermand(desk.book, settings=sagas.settings, name=uuid.uuid4().hex) as own:
        agent = own.wrap(graph, rollback="on_request")
        with pytest.raises(LookupError):
            agent.invoke(GO, THREAD)

        with pytest.raises(SagaRolledBack) as raised:
            agent.invoke(None, THREAD)

    assert (raised.value.report.state, desk.booked) == ("compensated", [])
    assert "Undone: book (seat)" in agent.get_state(THREAD).values["messages"][-1].text


def resumable(desk: Desk, *later: Any) -> Any:
    """An agent that books a seat and fails, and whose model continues with ``later`` once it is resumed."""
    model = says(asks("book", what="seat"), LookupError(), *later)
    return create_agent(model, [desk.book], checkpointer=InMemorySaver())


@pytest.mark.parametrize("limits", [Limits(saga=Limit(count=2)), Limits(tools={"book": Limit(count=2)})])
def test_a_run_that_is_resumed_twice_stays_within_its_limits(sagas: Countermand, limits: Limits) -> None:
    desk = Desk(price=lambda _call: Money(amount=10, currency="usd"), alternatives=[])
    graph = resumable(desk, asks("book", what="room"), LookupError(), asks("book", what="table"), "Done.")
    agent = sagas.wrap(graph, rollback="on_request", policy=Policy(limits=limits))
    for given in (GO, None):
        with pytest.raises(LookupError):
            agent.invoke(given, THREAD)

    agent.invoke(None, THREAD)

    assert desk.booked == ["room", "seat"]


def test_a_group_that_was_complete_before_a_resume_stays_so(sagas: Countermand, desk: Desk) -> None:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES)
    def pay(what: str) -> dict[str, int]:
        return desk.reserve(f"payment for {what}")

    first, second = [asks("book", what="seat"), asks("pay", what="seat")], asks("book", what="room")
    model = says(*first, LookupError(), second, LookupError())
    graph = create_agent(model, [desk.book, pay], checkpointer=InMemorySaver())
    agent = sagas.wrap(graph, rollback="on_request", policy=Policy(all_or_none=(("book", "pay"),)))
    with pytest.raises(LookupError):
        agent.invoke(GO, THREAD)

    with pytest.raises(LookupError):
        agent.invoke(None, THREAD)

    report = sagas.report(agent, THREAD)
    assert (report and report.state, desk.booked) == ("kept", ["payment for seat", "room", "seat"])


def test_a_refused_purchase_of_a_kept_run_does_not_count_against_the_day(sagas: Countermand) -> None:
    desk = Desk(price=lambda _call: Money(amount=10, currency="usd"), alternatives=[])
    policy = Policy(limits=Limits(day=Limit(count=2)))
    options: Any = {"rollback": "on_request", "policy": policy, "principal": Principal(tenant=uuid.uuid4().hex)}
    with pytest.raises(LookupError) as raised:
        sagas.wrap(desk.agent("book:seat", "book:car", "!"), **options).invoke(GO)

    sagas.wrap(desk.agent("book:room", "book:table"), **options).invoke(GO)

    assert desk.booked == ["room", "seat"]
    assert raised.value.__notes__[-1].endswith("These calls stay in effect: book(what='seat').")


def test_a_queued_call_does_not_complete_its_group(sagas: Countermand, desk: Desk) -> None:
    sent: list[str] = []

    @irreversible(outbox=True, approval="never")
    def send_ticket(what: str) -> None:
        sent.append(what)

    graph = desk.agent("book:seat", "send_ticket:seat", "!", tools=[send_ticket])
    agent = sagas.wrap(graph, rollback="on_request", policy=Policy(all_or_none=(("book", "send_ticket"),)))

    with pytest.raises(LookupError):
        agent.invoke(GO)

    assert (desk.made, desk.booked, sent) == (["seat"], [], [])


def test_a_failed_check_is_a_request(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(SagaRolledBack):
        sagas.wrap(desk.agent("book:seat"), rollback="on_request", check=lambda _state, _report: False).invoke(GO)

    assert (desk.made, desk.booked) == (["seat"], [])


def test_finished_calls_stay_when_the_lease_runs_out(tmp_path: Path, desk: Desk) -> None:
    with Countermand(settings=simulated_settings(tmp_path), lease=timedelta(seconds=0.3)) as sagas:
        agent = sagas.wrap(desk.agent("book:seat", "book:room", checkpointer=InMemorySaver()), rollback="on_request")
        stream = agent.stream(GO, THREAD)
        while not desk.made:
            next(stream)

        while (report := sagas.report(agent, THREAD)) and report.state == "open":
            continue

        assert (report and report.state, desk.booked) == ("kept", ["seat"])
        stream.close()


def test_an_optional_tool_that_gets_no_answer_undoes_only_its_own_call(sagas: Countermand, desk: Desk) -> None:
    rooms: set[str] = set()

    @compensable(
        undo=lambda call: rooms.discard(call.key),
        undo_by="fenced_key",
        max_attempts=3,
        optional=True,
        refusals=(),
    )
    def stay(what: str, idempotency_key: str) -> str:
        rooms.add(idempotency_key)
        raise TimeoutError(what)

    result = sagas.wrap(desk.agent("book:seat", "stay:room", tools=[stay]), rollback="on_error").invoke(GO)

    assert (result["messages"][-2].status, rooms, desk.booked) == ("error", set(), ["seat"])


async def test_a_call_in_doubt_is_the_only_residual_of_a_kept_saga(sagas: Countermand, desk: Desk) -> None:
    with pytest.raises(SagaRolledBack) as raised:
        await sagas.wrap(desk.agent("book:seat", "book:lost"), rollback="on_request").ainvoke(GO)

    report = raised.value.report
    assert (report.state, [residual.step_no for residual in report.residuals]) == ("needs_attention", [2])
    await decide(
        await sagas.client(),
        report.id,
        ResidualDecision(step_no=2, choice=ResidualAction.DONE_BY_HAND, by="ada", reason="cancelled"),
    )
    assert ((await sagas.areport(report.id)).state, desk.booked) == ("kept", ["seat"])


def test_a_stopped_run_sends_no_queued_call_and_is_not_resumed_without_it(sagas: Countermand, desk: Desk) -> None:
    sent: list[str] = []

    @irreversible(approval="never", outbox=True)
    def mail(what: str) -> None:
        sent.append(what)

    plain = desk.agent("book:seat", "mail:ada", "!", tools=[mail], checkpointer=InMemorySaver())
    with pytest.raises(LookupError):
        sagas.wrap(plain, rollback="on_request").invoke(GO, THREAD)

    repaired = desk.agent("book:seat", "mail:ada", tools=[mail], checkpointer=plain.checkpointer)
    with pytest.raises(SagaRolledBack):
        sagas.wrap(repaired, rollback="on_request").invoke(None, THREAD)

    assert (sent, desk.booked) == ([], ["seat"])


@pytest.mark.parametrize("is_resumed", [False, True])
def test_a_node_that_runs_again_with_other_arguments_has_no_second_effect(
    sagas: Countermand, desk: Desk, is_resumed: bool
) -> None:
    def node(_state: object) -> None:
        desk.book.invoke({"what": f"seat {len(desk.made)}"})
        raise ConnectionError

    retry = None if is_resumed else RetryPolicy(initial_interval=0, jitter=False, retry_on=ConnectionError)
    graph = sagas.wrap(chain(node, checkpointer=InMemorySaver(), retry_policy=retry), rollback="on_request")
    if is_resumed:
        with pytest.raises(ConnectionError):
            graph.invoke(GO, THREAD)

    with pytest.raises(ToolRefused, match="may repeat book"):
        graph.invoke(None if is_resumed else GO, THREAD)

    report = sagas.report(graph, THREAD)
    assert (report and report.state, desk.booked) == ("kept", ["seat 0"])


def test_a_served_turn_says_that_it_was_not_completed(sagas: Countermand, desk: Desk) -> None:
    served = sagas.serve(sagas.wrap(desk.agent("book:seat", "!"), rollback="on_request"), name=uuid.uuid4().hex)

    turn = sagas.chat(served).say("go")

    assert (turn.ending, desk.booked) == ("kept", ["seat"])
    assert "Still in effect: book (seat)" in turn.text


@pytest.mark.parametrize("rollback", ["on_error", "on_request"])
@pytest.mark.parametrize(("state", "booked"), [("kept", ["seat"]), ("compensated", [])])
def test_an_agent_that_is_stopped_early_sends_no_queued_call(
    sagas: Countermand, desk: Desk, rollback: Any, state: str, booked: list[str]
) -> None:
    sent: list[str] = []

    @irreversible(outbox=True, approval="never")
    def mail(what: str) -> None:
        sent.append(what)

    limit = ModelCallLimitMiddleware(run_limit=1)
    calls = [*(f"book:{what}" for what in booked), "mail:confirmation"]
    graph = desk.agent(" ".join(calls), "book:room", tools=[mail], middleware=[limit])

    output = sagas.wrap(graph, rollback=rollback, on_rollback="return").invoke(GO)

    report = sagas.report(output)
    assert (report and report.state, desk.booked, sent) == (state, booked, [])
