"""A result that changes when it is saved as JSON commits, and no undo gets other values than its call returned."""

import uuid
from collections.abc import Callable
from datetime import date
from decimal import Decimal
from typing import Annotated, Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint
from langgraph.types import Command, interrupt
from pydantic import BaseModel, Field, PlainSerializer

from countermand import Call, Countermand, TenantScope, compensable
from tests.integration.tools.declarations.support import rolled_back_after
from tests.support.own_graphs import GO, THREAD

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

    @compensable(undo=undo)
    def sell() -> Ticket:
        sold.append(TICKET.number)
        return TICKET

    return sell


def test_an_undo_in_the_process_of_its_call_gets_every_field(sagas: Countermand) -> None:
    sold: list[int] = []
    cancelled: list[Ticket] = []

    report = rolled_back_after(sagas, seller(sold, cancelled.append))

    assert (report.state, sold, cancelled) == ("compensated", [], [TICKET])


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

    async with Countermand(sell, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        async with own.transaction() as saga:
            assert await sell.ainvoke({}) is TICKET
        await (await own.client()).get_workflow_handle(saga.id).result()
        report = await own.arevoke(saga.id, by="ada", reason="not needed", scope=TenantScope())

    assert (report.state, sold) == (state, left)
