"""While an update may still land, only the undos of its own object wait for it."""

import uuid
from datetime import timedelta

import pytest

from countermand import Call, Countermand, compensable, restorable
from tests.integration.tools.restorable.rollbacks import rolled_back
from tests.support.declarations import RAISES

MOMENT = timedelta(seconds=0.3)
AT_ONCE = ["deleted", "watched"]
AFTER_THE_WATCH = ["watched", "deleted"]


def order_of_undos(sagas: Countermand, *, returned, cancelled, lock, booking=None, shown=None):
    """Ada books for two nights, and then her cancellation of the booking ``cancelled`` gets no response."""
    events = []
    prefix = uuid.uuid4().hex

    def declared(options):
        locks = {"locks": prefix + options["locks"]} if "locks" in options else {}
        return {"lands_within": MOMENT, "visible_within": MOMENT, **options, **locks}

    def read(call: Call):
        if call.step.may_be_redone and "watched" not in events:
            events.append("watched")
        return {"status": "booked", **(shown or {})}

    @compensable(undo=lambda _: events.append("deleted"), undo_by="id", **RAISES, **declared(booking or {}))
    def book(guest: str, nights: int) -> dict | str | int:
        events.append((guest, nights))
        return returned

    @restorable(
        read=read,
        write=lambda _: events.append("restored"),
        sets=lambda _: {"status": "cancelled"},
        max_attempts=1,
        **declared({"locks": lock}),
    )
    def cancel(guest: str, number: str | int, seats: int) -> None:
        raise TimeoutError(guest, number, seats)

    report = rolled_back(sagas, lambda: book("ada", 2), lambda: cancel("ada", cancelled, 1))

    assert report.state == "compensated"
    assert events[0] == ("ada", 2)
    return events[1:]


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"returned": "B7", "cancelled": "B3", "lock": ":{args.guest}:{args.number}"}, id="same guest"),
        pytest.param({"returned": {"id": 7, "nights": 2}, "cancelled": 2}, id="an argument equals the id"),
        pytest.param({"returned": {"id": 7, "left": 3}, "cancelled": 3}, id="a returned count equals the id"),
        pytest.param({"returned": 1, "cancelled": 15}, id="a quantity is a part of the lock"),
    ],
)
def test_an_equal_value_holds_no_undo_up(sagas: Countermand, case) -> None:
    assert order_of_undos(sagas, **{"lock": ":{args.number}", **case}) == AT_ONCE


def test_a_declared_id_is_the_only_one(sagas: Countermand) -> None:
    returned = {"id": "B7", "replaces": "B3"}
    booking = {"ids": {"result.id": "booking"}}

    assert order_of_undos(sagas, returned=returned, cancelled="B3", lock=":{args.number}", booking=booking) == AT_ONCE


@pytest.mark.parametrize(
    "case",
    [
        pytest.param({"returned": "B7", "lock": ":all", "booking": {"locks": ":all"}}, id="a common lock"),
        pytest.param({"returned": {"id": 7}, "booking": {"ids": {"result.id": "booking"}}}, id="a declared id"),
        pytest.param({"returned": 7}, id="the whole result"),
        pytest.param({"returned": {"number": 7}}, id="the field of the lock"),
        pytest.param({"returned": {"id": 7}, "shown": {"id": 7}}, id="the field that the read shows"),
        pytest.param({"returned": {"code": "B7"}, "cancelled": "B7"}, id="a text that the provider has made"),
    ],
)
def test_the_undo_of_the_same_object_waits(sagas: Countermand, case) -> None:
    assert order_of_undos(sagas, **{"cancelled": 7, "lock": ":{args.guest}:{args.number}", **case}) == AFTER_THE_WATCH
