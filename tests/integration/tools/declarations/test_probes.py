"""What a probe's answer shows about a call, and about an effect that is to be revoked."""

import uuid
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any

import pytest
from pydantic import BaseModel

from countermand import Call, Countermand, Matches, Money, Pending, SagaRolledBack, Selection, StepContext, compensable
from countermand.operations import NotRevocable
from countermand.saga.model.errors import ToolDeclarationError
from tests.integration.tools.declarations.support import SOON
from tests.support.rollbacks import rolled_back_after


@pytest.mark.parametrize("status", ["no_funds", "under_review"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_a_failed_record_that_a_probe_finds_commits_nothing(sagas: Countermand, status: str, *, is_lost: bool) -> None:
    payments: dict[str, dict[str, str]] = {}
    parcels: set[str] = set()

    @compensable(undo=lambda call: parcels.discard(call.args["item"]))
    def ship(item: str) -> None:
        parcels.add(item)

    @compensable(
        undo=lambda _: None,
        undo_by="fenced_key",
        probe=lambda call: payments.get(call.key),
        probe_by="key",
        success=lambda call: call.result["status"] == "paid",
        refusals=[lambda call: call.result["status"] == "no_funds"],
        max_attempts=1,
    )
    def charge(idempotency_key: str) -> dict[str, str]:
        payments[idempotency_key] = {"status": status}
        if is_lost:
            raise TimeoutError
        return payments[idempotency_key]

    with suppress(SagaRolledBack), sagas.transaction():
        ship("lamp")
        charge()

    assert len(payments) == 1
    assert not parcels


@pytest.mark.parametrize(
    ("record", "options"),
    [
        ({"status": "shipped"}, {"refusals": [lambda call: call.result["status"] != "confirmed"]}),
        pytest.param(("Error: card declined", {"id": 1}), {"refusals": ()}, marks=pytest.mark.nightly),
        pytest.param({"status": "unpaid"}, {"success": lambda _: Unawaited()}, marks=pytest.mark.nightly),
    ],
    ids=["it has moved on", "with an artifact", "an async check"],
)
def test_a_doubtful_record_shows_neither_an_effect_nor_its_absence(
    sagas: Countermand, record: object, options: dict[str, Any]
) -> None:
    records: dict[str, object] = {}

    @compensable(
        undo=lambda _: None,
        probe=lambda call: records.get(call.key),
        probe_by="key",
        max_attempts=1,
        lands_within=SOON,
        visible_within=SOON,
        **options,
    )
    def order(step: StepContext) -> object:
        records[step.key] = record
        raise TimeoutError

    report = rolled_back_after(sagas, order)
    records.clear()  # Let the saga end.

    assert report.steps[0].outcome == "unknown"
    assert report.state != "compensated"


class Unawaited:
    def __await__(self) -> Iterator[None]:
        yield


def test_a_refusal_that_a_probe_finds_ends_a_pending_call(sagas: Countermand) -> None:
    @compensable(
        undo=lambda _: None,
        probe=lambda _: "declined",
        probe_by="reference",
        refusals=[lambda call: call.result == "declined"],
    )
    def transfer() -> str | Pending:
        return Pending(reference="tr_1", deadline=timedelta(seconds=20), poll_after=SOON)

    report = rolled_back_after(sagas, transfer)

    assert (report.steps[0].outcome, report.state) == ("refused", "compensated")


def test_a_tool_that_may_be_pending_is_rejected_with_a_probe_by_values() -> None:
    def transfer(cents: int) -> int | Pending:
        return cents

    with pytest.raises(ToolDeclarationError, match="declare probe_by='key' or 'reference'"):
        compensable(undo=lambda _: None, probe=lambda _: None)(transfer)


def test_a_probe_that_returns_zero_causes_no_second_effect(sagas: Countermand) -> None:
    balances: list[int] = []

    @compensable(
        undo=lambda _: balances.clear(),
        probe=lambda _: balances[0] if balances else None,
        lands_within=SOON,
        visible_within=SOON,
    )
    def withdraw(amount: int) -> int:
        balances.append(100 - amount)
        raise TimeoutError

    report = rolled_back_after(sagas, lambda: withdraw(100))

    assert (report.state, balances) == ("needs_attention", [0])


def test_an_order_whose_status_has_moved_on_is_not_placed_again(sagas: Countermand) -> None:
    orders: list[dict[str, str]] = []

    @compensable(
        undo=lambda _: orders.clear(),
        refusals=[lambda call: call.result["status"] != "confirmed"],
        probe=lambda _: Matches(dict(enumerate(orders))),
        lands_within=SOON,
        visible_within=SOON,
    )
    def check_out() -> dict[str, str]:
        orders.append({"status": "packing"})
        raise TimeoutError

    report = rolled_back_after(sagas, check_out)

    assert (report.state, len(orders)) == ("compensating", 1)


def test_a_revocation_undoes_by_id_what_a_probe_by_values_misses(sagas: Countermand) -> None:
    events: dict[str, str] = {}

    def find(call: Call) -> Matches:
        return Matches({event: event for event, day in events.items() if day == call.args["day"]})

    @compensable(
        undo=lambda call: events.pop(call.result, None), undo_by="id", probe=find, visible_within=SOON, refusals=()
    )
    def schedule(day: str) -> str:
        events["party"] = day
        return "party"

    with Countermand(schedule, settings=sagas.settings, name=uuid.uuid4().hex) as calendar:
        with calendar.transaction() as saga:
            schedule("Monday")
        events["party"] = "Tuesday"

        preview = calendar.preview_revoke(Selection(id=saga.id), by="ada")
        calendar.confirm_revoke(preview.id, by="ada", reason="a mistake")

    assert events == {}


def test_a_revocation_does_not_report_a_moved_booking_as_undone(sagas: Countermand) -> None:
    days: set[str] = set()
    paid: list[int] = []

    @compensable(undo=lambda call: days.discard(call.args["day"]), probe=lambda call: call.args["day"] in days)
    def book(day: str) -> bool:
        days.add(day)
        return True

    @compensable(undo=lambda _: paid.clear())
    def pay() -> None:
        paid.append(80)

    with Countermand(book, pay, settings=sagas.settings, name=uuid.uuid4().hex) as calendar:
        with calendar.transaction() as saga:
            book("Monday")
            pay()
        days.remove("Monday")
        days.add("Tuesday")

        (previewed,) = calendar.preview_revoke(Selection(id=saga.id), by="ada").sagas
        with pytest.raises(NotRevocable, match="was changed or undone since"):
            calendar.revoke(saga.id, by="ada", reason="a mistake")

    assert (previewed.outcome, previewed.is_fine) == ("not_found", False)
    assert (days, paid) == ({"Tuesday"}, [80])


def test_a_revocation_spares_an_equal_booking_that_staff_have_made_in_place_of_its_own(sagas: Countermand) -> None:
    bookings: dict[str, str] = {}

    def find(call: Call) -> Matches:
        return Matches({id_: {"day": day} for id_, day in bookings.items() if day == call.args["day"]})

    @compensable(undo=lambda _: bookings.clear(), probe=find)
    def book(day: str) -> dict:
        bookings["own"] = day
        return {"day": day}

    with Countermand(book, settings=sagas.settings, name=uuid.uuid4().hex) as calendar:
        with calendar.transaction() as saga:
            book("Monday")
        bookings["of staff"] = bookings.pop("own")

        with pytest.raises(NotRevocable, match="was changed or undone since"):
            calendar.revoke(saga.id, by="ada", reason="a mistake")

    assert bookings == {"of staff": "Monday"}


class Payment(BaseModel):
    amount: Money


def test_a_preview_promises_no_money_that_staff_have_refunded(sagas: Countermand) -> None:
    payments: dict[str, Payment] = {}

    @compensable(undo=lambda _: None, probe=lambda call: payments.get(call.key), probe_by="key", money="capture")
    def pay(step: StepContext) -> Payment:
        return payments.setdefault(step.key, Payment(amount=Money(amount=500, currency="eur")))

    with Countermand(pay, settings=sagas.settings, name=uuid.uuid4().hex) as shop:
        with shop.transaction() as saga:
            pay()
        (before,) = shop.preview_revoke(Selection(id=saga.id), by="ada").sagas
        payments.clear()
        (after,) = shop.preview_revoke(Selection(id=saga.id), by="ada").sagas

    assert (before.money, after.money) == ({"eur": 500}, {})
