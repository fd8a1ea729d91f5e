"""What a saga records comes back equal, or its call fails before the commit."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from pydantic import BaseModel

from countermand import Call, Countermand, SagaRolledBack, ToolRefused, compensable
from tests.integration.tools.declarations.support import revoked
from tests.support.rollbacks import rolled_back_after
from tests.support.values import containing_itself, nested


@dataclass
class Receipt:
    details: Any


class Booking(BaseModel):
    details: Any


class SdkObject:
    def __init__(self, details: object) -> None:
        self.details = details

    def to_dict(self) -> dict[str, object]:
        return {"details": self.details}


BEYOND_LIMITS = {
    **{f"{levels} levels": nested(levels) for levels in (64, 150, 300, 5_000)},
    "a cycle": containing_itself(),
    "4,301 digits": 10**4_300,
}


def booker(result: object, bookings: list[object], annotation: object = Any) -> Any:
    """Its undo only finds the booking by an equal result."""

    def cancel(call: Call) -> None:
        bookings.remove(call.result)

    def book():
        bookings.append(result)
        return result

    book.__annotations__ = {"return": annotation}
    return compensable(undo=cancel, refusals=())(book)


@pytest.mark.parametrize("kind", [dict, Receipt, Booking, SdkObject])
@pytest.mark.parametrize("details", BEYOND_LIMITS)
def test_a_result_beyond_the_limits_is_undone_at_once(sagas: Countermand, kind: type, details: str) -> None:
    bookings: list[object] = []
    book = booker(kind(details=BEYOND_LIMITS[details]), bookings, kind)

    with pytest.raises(SagaRolledBack, match="its result can't be kept") as failed, sagas.transaction():
        book()

    assert (failed.value.report.state, len(bookings)) == ("compensated", 0)


@pytest.mark.parametrize(
    "result",
    [
        nested(64),
        {"id": -(10**4_300 - 1)},
        {"id": 10**22, "price": Decimal("9.90")},
        {"note": "Thanks \ud83d"},
        {"note": "Thanks \ud83d", "seat": (7, Decimal("9.90"))},
        Receipt("Thanks \ud83d"),
        [Receipt(10**22), Booking(details=("\ud83d", 10**22))],
    ],
    ids=["64 levels", "4,300 digits", "22 digits", "half an emoji", "a tuple", "a dataclass", "objects"],
)
async def test_a_revocation_gets_an_equal_result(sagas: Countermand, result: object) -> None:
    bookings: list[object] = []

    report = await revoked(sagas, booker(result, bookings))

    assert (report.state, bookings) == ("compensated", [])


def test_objects_that_refer_to_each_other_reach_an_undo_in_their_process(sagas: Countermand) -> None:
    bookings: list[object] = []
    order = SdkObject(None)
    order.details = [SdkObject(order)]

    report = rolled_back_after(sagas, booker(order, bookings))

    assert (report.state, bookings) == ("compensated", [])
    assert report.cause is not None
    assert "a later step fails" in report.cause.message


def sender(sent: list[object]) -> Any:
    @compensable(undo=lambda call: sent.remove(call.args["value"]))
    def send(value: Any) -> None:
        sent.append(value)

    return send


@pytest.mark.parametrize("value", [10**22, 10**4_299, nested(159)], ids=["22 digits", "4,300 digits", "159 levels"])
async def test_a_revocation_gets_equal_arguments(sagas: Countermand, value: object) -> None:
    sent: list[object] = []

    report = await revoked(sagas, sender(sent), value=value)

    assert (report.state, sent) == ("compensated", [])


@pytest.mark.parametrize(
    "value",
    [nested(160), nested(197), nested(5_000), containing_itself(), 10**4_300, "Thanks \ud83d"],
    ids=["160 levels", "197 levels", "5,000 levels", "a cycle", "4,301 digits", "half an emoji"],
)
def test_arguments_beyond_the_limits_fail_before_the_effect(sagas: Countermand, value: object) -> None:
    sent: list[object] = []

    with pytest.raises((ToolRefused, ValueError)), sagas.transaction():
        sender(sent)(value)

    assert len(sent) == 0
