"""A result that changes when it is saved as JSON commits, and no undo gets other values than its call returned."""

import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.types import Command, interrupt
from pydantic import BaseModel, Field, PlainSerializer

from countermand import Call, Countermand, compensable
from tests.integration.tools.declarations.support import revoked
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD
from tests.support.rollbacks import rolled_back_after

PDF = b"%PDF\xff\xfe"


class Ticket(BaseModel):
    number: int = Field(alias="ticketNumber")
    price: Annotated[Decimal, PlainSerializer(float)] = Decimal("9.90")
    pdf: bytes = b""
    day: Annotated[date, PlainSerializer(lambda day: f"{day:%d %B}")] = date(2030, 5, 1)
    token: str = Field(default="", exclude=True)


TICKET = Ticket(ticketNumber=7, pdf=PDF, token="hidden-token")  # noqa: S106 - not a password


def seller(sold: list[int], cancel: Callable[[Ticket], object]) -> Any:
    def undo(call: Call[Ticket]) -> None:
        cancel(call.result)
        sold.remove(call.result.number)

    @compensable(undo=undo, **RAISES)
    def sell() -> Ticket:
        sold.append(TICKET.number)
        return TICKET

    return sell


def test_an_undo_in_the_process_of_its_call_gets_every_field(sagas: Countermand) -> None:
    sold: list[int] = []
    cancelled: list[Ticket] = []

    report = rolled_back_after(sagas, seller(sold, cancelled.append))

    assert (report.state, sold, cancelled) == ("compensated", [], [TICKET])


async def test_the_caller_gets_the_object_that_the_tool_has_returned(sagas: Countermand) -> None:
    async with sagas.transaction():
        assert await seller([], bool).ainvoke({}) is TICKET


def test_a_resumed_run_gets_the_fields_that_were_recorded(sagas: Countermand) -> None:
    sold: list[int] = []
    sell = seller(sold, bool)

    @entrypoint(checkpointer=InMemorySaver())
    def order(_request: object) -> dict[str, object]:
        ticket = sell()
        interrupt("Print it?")
        return dict(ticket)

    graph = sagas.wrap(order, on_interrupt={"order": "hold"})
    graph.invoke(GO, THREAD)
    printed = graph.invoke(Command(resume="yes"), THREAD)

    assert (printed, sold) == ({"number": 7, "price": Decimal("9.90"), "pdf": PDF}, [7])


@pytest.mark.parametrize(
    ("field", "state", "left"),
    [("pdf", "compensated", []), ("day", "needs_attention", [7]), ("token", "needs_attention", [7])],
)
async def test_a_revocation_gets_no_field_that_has_changed(
    sagas: Countermand, field: str, state: str, left: list[int]
) -> None:
    sold: list[int] = []
    sell = seller(sold, lambda ticket: getattr(ticket, field))

    report = await revoked(sagas, sell)

    assert (report.state, sold) == (state, left)


class Flight(BaseModel):
    id: int


class Hotel(BaseModel):
    id: int


class Booking(BaseModel, extra="allow"):
    item: Flight | Hotel | None = None
    line: dict = {}


class GroupBooking(Booking):
    pass


@pytest.mark.parametrize(
    ("booking", "state"),
    [
        (Booking(item=Flight(id=1)), "compensated"),
        (Booking(item=Hotel(id=1)), "needs_attention"),
        (Booking(line={"id": uuid.UUID(int=7), "seat": (1, "A"), "prices": [Decimal("9.90")]}), "compensated"),
        (Booking(line={"at": datetime(2030, 5, 1, tzinfo=UTC)}, tags={"late"}), "compensated"),
        (Booking(line={1: "A"}), "needs_attention"),
        (GroupBooking(item=Flight(id=1)), "compensated"),
    ],
    ids=repr,
)
async def test_a_revocation_gets_an_equal_result_or_fails(sagas: Countermand, booking: Booking, state: str) -> None:
    cancelled = []

    def cancel(call: Call[Booking]) -> None:
        if call.result.item or call.result.line:
            cancelled.append(call.result)

    @compensable(undo=cancel, **RAISES)
    def book() -> Booking:
        return booking

    report = await revoked(sagas, book)

    assert (report.state, cancelled) == (state, [booking] if state == "compensated" else [])


@pytest.mark.parametrize(
    ("result_of", "ids_in"),
    [
        (lambda ids: ids, lambda result: result),
        (lambda ids: {"ids": ids}, lambda result: result["ids"]),
        (lambda ids: [ids], lambda result: result[0]),
    ],
    ids=["bare", "in a dict", "in a list"],
)
def test_an_undo_gets_no_iterator_that_the_caller_has_used_up(sagas: Countermand, result_of, ids_in) -> None:
    held = set()

    @compensable(undo=lambda call: held.difference_update(ids_in(call.result)), refusals=())
    def reserve():
        held.update({1, 2})
        return result_of(iter([1, 2]))

    report = rolled_back_after(sagas, lambda: list(ids_in(reserve())))

    assert (report.state, held) == ("needs_attention", {1, 2})
