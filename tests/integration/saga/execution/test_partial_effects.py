"""A call that landed in part is resumed, or undone and sent again. Each part is undone once."""

import asyncio
import uuid
from datetime import timedelta
from typing import Any

import pytest

from countermand import (
    Call,
    Countermand,
    CountermandError,
    Pending,
    ProbeResult,
    SagaRolledBack,
    StepContext,
    ToolRefused,
    compensable,
)
from countermand.operations import ResidualAction, ResidualDecision, StepCompletion, complete, decide, settled
from countermand.saga.model.idempotency_keys import original_key
from countermand.saga.model.ids import LATE
from countermand.saga.recovery.saga_reader import read_saga
from countermand.testing import until
from countermand.tools import ProbeAnswer
from tests.support.sagas.probed_calls import PROMPT, run


async def test_a_part_that_was_undone_is_booked_again_with_a_new_key(sagas: Countermand) -> None:
    flights: dict[str, str] = {}
    hotels: list[str] = []

    @compensable(undo=lambda _: None)
    def book(idempotency_key: str) -> None:
        """Book a flight."""
        flights.setdefault(idempotency_key, "booked")

    @compensable(
        undo=lambda _: flights.update(dict.fromkeys(flights, "cancelled")),
        probe=lambda _: "booked" in flights.values() and (hotels or ProbeResult(ProbeAnswer.INCOMPLETE)),
        **PROMPT,
    )
    def trip(what: str, step: StepContext) -> None:
        """Book a flight, and then a hotel."""
        book.func(idempotency_key=step.key)
        if step.attempt == 1:
            raise TimeoutError(what)
        hotels.append(what)

    report = run(sagas, trip, uuid.uuid4().hex)

    assert (report.state, [*flights.values()]) == ("committed", ["cancelled", "booked"])
    # The call returns nothing, so the probe's record is no second effect, which a child workflow would report.
    history = await (await sagas.client()).get_workflow_handle(report.id).fetch_history()
    children = [event.start_child_workflow_execution_initiated_event_attributes for event in history.events]
    assert not any(child.workflow_id.startswith(LATE) for child in children)


def guest_list(rows: list[str], **options: Any) -> Any:
    """A tool that adds a row for each letter. Its first attempt stores only one."""

    def find(call: Call) -> object:
        return bool(rows) and (set(rows) == set(call.args["what"]) or ProbeResult(ProbeAnswer.INCOMPLETE))

    @compensable(undo=lambda _: rows.clear(), probe=find, probe_by="key", **options)
    def add_guests(what: str, step: StepContext) -> None:
        """Add guests to the list."""
        if step.attempt == 1:
            rows.append(what[0])
            raise TimeoutError
        rows.extend(what[1:] if options.get("resumes") else what)

    return add_guests


@pytest.mark.parametrize("resumes", [False, True])
def test_a_half_landed_bulk_write_has_each_row_once(sagas: Countermand, resumes: bool) -> None:
    rows: list[str] = []

    report = run(sagas, guest_list(rows, resumes=resumes, **PROMPT), "abc")

    assert (report.state, rows) == ("committed", ["a", "b", "c"])


async def test_a_resend_that_is_still_incomplete_is_undone(sagas: Countermand) -> None:
    booked: set[str] = set()

    @compensable(
        undo=lambda _: booked.clear(), probe=lambda _: bool(booked) and ProbeResult(ProbeAnswer.INCOMPLETE), **PROMPT
    )
    def trip(what: str, step: StepContext) -> None:
        """Book a flight, whose airline ignores a resend, and then a hotel."""
        if step.attempt == 1:
            booked.add("flight")
            raise TimeoutError(what)
        booked.add("hotel")

    report = await settled(await sagas.client(), run(sagas, trip, uuid.uuid4().hex))

    assert (report.state, booked) == ("compensated", set())


def test_a_part_whose_undo_fails_halfway_is_refunded_once(sagas: Countermand) -> None:
    booked: set[str] = set()
    refunds: list[str] = []

    def refund_and_cancel(call: Call) -> None:
        refunds.append(call.undo_key)
        if len(refunds) == 1:
            raise ToolRefused("the airline is closed")
        booked.clear()

    @compensable(undo=refund_and_cancel, probe=lambda _: bool(booked) and ProbeResult(ProbeAnswer.INCOMPLETE), **PROMPT)
    def trip(what: str) -> None:
        """Book a flight, and then a hotel."""
        booked.add("flight")
        raise TimeoutError(what)

    run(sagas, trip, uuid.uuid4().hex)

    assert (booked, len(set(refunds))) == (set(), 1)


@pytest.mark.parametrize("has_key", [False, True])
def test_each_charge_of_a_part_is_refunded_once(sagas: Countermand, *, has_key: bool) -> None:
    charges: set[str] = set()
    refunds: set[str] = set()
    rooms: set[str] = set()

    def find(call: Call) -> object:
        parts = [len(charges) > len(refunds), call.key in rooms]
        return all(parts) or (any(parts) and ProbeResult(ProbeAnswer.INCOMPLETE))

    @compensable(undo=lambda call: refunds.add(call.undo_key), probe=find, **PROMPT)
    def trip(what: str, step: StepContext) -> None:
        """Pay, and then book a room."""
        charges.add(step.key if has_key else uuid.uuid4().hex)
        if step.attempt < 3:
            raise TimeoutError(what)
        rooms.add(step.step_key)

    report = run(sagas, trip, uuid.uuid4().hex)

    assert (report.state, len(charges), len(refunds)) == ("committed", 3, 2)
    assert [original_key(key) for key in rooms] == [report.steps[0].key]


async def test_a_webhook_for_an_undone_part_does_not_end_the_resend(sagas: Countermand) -> None:
    keys: list[str] = []
    flights: set[str] = set()
    pending = Pending(reference="trip", deadline=timedelta(seconds=30))

    def find(call: Call) -> object:
        return call.key in flights and (ProbeResult(ProbeAnswer.INCOMPLETE) if call.key == keys[0] else pending)

    @compensable(undo=lambda call: flights.discard(call.key), probe=find, probe_by="key", **PROMPT)
    def trip(step: StepContext) -> dict[str, str] | Pending:
        """Book a flight, and then ask for a hotel."""
        keys.append(step.key)
        flights.add(step.key)
        if step.attempt == 1:
            raise TimeoutError
        return pending

    async def was_resent() -> bool:
        return len(keys) == 2

    async def send_webhooks(own: Countermand) -> None:
        await until(was_resent)
        await complete(await own.client(), StepCompletion(key=keys[0], status="failed"))
        await complete(await own.client(), StepCompletion(key=keys[1], status="done", result={"hotel": "Ritz"}))

    async with Countermand(trip, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        webhooks = asyncio.create_task(send_webhooks(own))
        async with own.transaction():
            await trip.ainvoke({})
        await webhooks

    assert flights == {keys[1]}


class TravelAgency:
    """The first attempt at each trip pays and fails. ``charges`` says of each open charge if its trip is booked."""

    def __init__(self) -> None:
        self.charges: dict[str, bool] = {}
        self.refunds: list[str] = []

    def refund(self, call: Call) -> None:
        self.refunds.append(call.undo_key)
        del self.charges[call.key]

    def find(self, call: Call) -> object:
        return call.key in self.charges and (self.charges[call.key] or ProbeResult(ProbeAnswer.INCOMPLETE))

    def book(self, step: StepContext) -> None:
        """Pay, and then book."""
        self.charges[step.key] = step.attempt > 1
        if step.attempt == 1:
            raise TimeoutError


async def test_each_part_whose_refund_is_taken_back_after_its_resend_is_reported(sagas: Countermand) -> None:
    agency = TravelAgency()
    book = compensable(undo=agency.refund, probe=agency.find, probe_by="key", **PROMPT)(agency.book)

    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        client = await own.client()
        async with own.transaction() as saga:
            await book.ainvoke({})
            await book.ainvoke({})
        for key in agency.refunds:
            await complete(client, StepCompletion(key=key, status="failed"))

        async def lists_both() -> bool:
            return len((await read_saga(client, saga.id)).residuals) == 2

        await until(lists_both)
        detail = await read_saga(client, saga.id)
        retry = ResidualDecision(step_no=detail.residuals[0].step_no, choice=ResidualAction.RETRY, by="ada")
        with pytest.raises(CountermandError, match="--done-by-hand"):
            await decide(client, saga.id, retry)
        with pytest.raises(CountermandError, match="needs_attention"):
            await own.arevoke(saga.id, by="ada", reason="cancelled")
        for part in detail.residuals:
            by_hand = ResidualDecision(
                step_no=part.step_no, choice=ResidualAction.DONE_BY_HAND, by="ada", reason="wire"
            )
            await decide(client, saga.id, by_hand)
        await complete(client, StepCompletion(key=agency.refunds[0], status="failed", reason="in other words"))
        resolved = await read_saga(client, saga.id)

    assert (detail.state, resolved.state) == ("needs_attention", "committed")
    assert [step.in_effect for step in resolved.steps] == [True, True, False, False]
    assert (list(agency.charges.values()), len(agency.refunds)) == ([True, True], 2)


async def test_the_failed_refund_of_a_part_is_made_again_with_a_new_key(sagas: Countermand) -> None:
    agency = TravelAgency()
    keys: list[str] = []

    def refund(call: Call) -> Pending | None:
        keys.append(call.undo_key)
        if call.undo_key == keys[0]:
            return Pending(reference="refund", deadline=timedelta(minutes=10))
        return agency.refund(call)

    async def is_refunding() -> bool:
        return bool(keys)

    async def send_webhook(own: Countermand) -> None:
        await until(is_refunding)
        await complete(await own.client(), StepCompletion(key=keys[0], status="failed"))

    book = compensable(undo=refund, probe=agency.find, probe_by="key", **PROMPT)(agency.book)
    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        webhook = asyncio.create_task(send_webhook(own))
        with pytest.raises(SagaRolledBack):
            async with own.transaction():
                await book.ainvoke({})
        await webhook

    assert (agency.charges, len(agency.refunds)) == ({}, 1)


@pytest.mark.nightly
async def test_a_refund_that_is_taken_back_before_the_resend_gets_a_new_key(sagas: Countermand) -> None:
    agency = TravelAgency()
    taken_back: list[str] = []

    def refund(call: Call) -> None:
        if call.undo_key not in agency.refunds:
            agency.refund(call)

    def find(call: Call) -> object:
        found = agency.find(call)
        if agency.refunds and not taken_back:
            taken_back.append(agency.refunds[0])
            agency.charges[call.key] = False
        return found

    book = compensable(undo=refund, probe=find, probe_by="key", **PROMPT)(agency.book)
    settings = sagas.settings.model_copy(update={"recovery_seconds": 8})
    async with Countermand(book, name=uuid.uuid4().hex, settings=settings) as own:
        client = await own.client()
        with pytest.raises(SagaRolledBack) as rolled_back:
            async with own.transaction():
                await book.ainvoke({})
        saga_id = rolled_back.value.report.id
        await complete(client, StepCompletion(key=taken_back[0], status="failed", reason="the card is closed"))

        async def needs_attention() -> bool:
            return (await read_saga(client, saga_id)).state == "needs_attention"

        await until(needs_attention)
        [residual] = (await read_saga(client, saga_id)).residuals
        refunds_before_decision = len(agency.refunds)
        await decide(client, saga_id, ResidualDecision(step_no=1, choice=ResidualAction.RETRY, by="ada"))

    assert "the card is closed" in residual.message
    assert (refunds_before_decision, len(agency.refunds), agency.charges) == (1, 2, {})


def test_the_rest_of_a_bulk_write_is_watched_for(sagas: Countermand) -> None:
    rows: list[str] = []

    report = run(sagas, guest_list(rows, max_attempts=1), "abc")

    assert ([residual.status for residual in report.residuals], rows) == (["watching"], [])
