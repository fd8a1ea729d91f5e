"""LangChain tools: checked at registration, then run and undone as saga steps."""

from collections.abc import AsyncGenerator

import pytest
from langchain_core.tools import ToolException, tool
from pydantic import BaseModel
from temporalio.client import Client

from countermand import Call, SagaState, compensable, irreversible, read_only
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.types import CallOutcome, ProbeAnswer, ProbeResult
from countermand.tools import ToolDeclarationError, call_tool
from order_desk.testing import WorldUnderTest
from tests.support.mcp.shop import Shop
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.sagas.env import DemoEnv
from tests.support.served_tools import served

SHOP = Shop()


class Booking(BaseModel):
    """A booking."""

    payment_id: str


@tool
async def book_seat(amount: int, idempotency_key: str) -> Booking:
    """Book a seat; the amount is in cents."""
    if amount > 1000:
        raise ToolException("the house is sold out")
    return Booking(payment_id=SHOP.charge(amount, idempotency_key).payment_id)


@tool
def cancel_seat(payment_id: str, idempotency_key: str) -> dict[str, bool]:
    """Cancel a seat."""
    return {"effective": SHOP.refund(payment_id, idempotency_key).effective}


@tool
def seats_left() -> int:
    """Count the seats left."""
    return 7


@pytest.fixture
async def house(temporal_local: Client, world: WorldUnderTest) -> AsyncGenerator[DemoEnv]:
    async def find(call: Call) -> ProbeResult[Booking]:
        payment_id = f"pay-{call.key}"
        if payment_id in SHOP.paid:
            return ProbeResult(ProbeAnswer.LANDED, Booking(payment_id=payment_id))
        return ProbeResult(ProbeAnswer.NOT_LANDED)

    async def cancel(call: Call[Booking]) -> object:
        return await call_tool(cancel_seat, payment_id=call.result.payment_id, idempotency_key=call.undo_key)

    book = compensable(undo=cancel, probe=find, probe_by="key")(book_seat).declaration
    count = read_only()(seats_left).declaration
    SHOP.paid.clear()
    SHOP.ledger.clear()
    async with served(temporal_local, world, book, count) as env:
        yield env


async def test_a_langchain_tool_is_undone_by_another_with_a_field_of_its_result(house: DemoEnv) -> None:
    report = await house.run_plan(
        PlannedStep(tool="seats_left"),
        PlannedStep(tool="book_seat", args={"amount": 149}, waive_approval="it does not use what was read"),
        PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"}, waive_approval="nor does this"),
    )

    key = report.steps[1].key
    assert report.state is SagaState.COMPENSATED
    assert report.steps[1].compensation is CompensationStatus.DONE
    assert SHOP.ledger == [(key, "do"), (undo_key_of(key), "undo")]
    assert SHOP.paid == {}


async def test_declared_ids_are_checked_without_a_model_of_the_result(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    bookings = {1: "Oslo"}

    @tool
    async def my_booking() -> dict[str, int]:
        """Find the user's booking."""
        return {"number": 1}

    @tool
    async def rebook(number: int, city: str) -> None:
        """Change a booking."""
        bookings[number] = city

    find = read_only(ids={"result.number": "booking"})(my_booking).declaration
    change = irreversible(ids={"number": "booking"})(rebook).declaration
    by_owner, by_stranger = (
        PlannedStep(tool="rebook", args={"number": 1, "city": city}, waive_approval="a test")
        for city in ("Rome", "Lima")
    )
    async with served(temporal_local, world, find, change) as env:
        for steps in ((PlannedStep(tool="my_booking"), by_owner), (by_stranger,)):
            await env.client.execute_workflow(
                PlannedSaga.run, Plan(steps=steps), id=env.new_id(), task_queue=env.task_queue
            )

    assert bookings == {1: "Rome"}


async def test_a_tool_exception_is_a_refusal(house: DemoEnv) -> None:
    report = await house.run_plan(PlannedStep(tool="book_seat", args={"amount": 5000}))

    assert report.steps[0].outcome is CallOutcome.REFUSED
    assert report.cause is not None
    assert "the house is sold out" in report.cause.message


async def test_a_tool_is_not_called_with_arguments_that_do_not_fit() -> None:
    with pytest.raises(ToolDeclarationError, match="do not fit 'cancel_seat'"):
        await call_tool(cancel_seat, amount=5)
