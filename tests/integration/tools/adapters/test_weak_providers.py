"""The report is true, and no undo harms another party, also where a provider lacks keys, probes or fences."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from datetime import timedelta

import pytest
from langchain_core.tools import ToolException, tool
from temporalio.client import Client

from countermand import Call, SagaReport, SagaState, ToolRefused, compensable
from countermand.operations import settled
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import ProbeAnswer, ProbeResult
from countermand.saga.recovery.following import latest_report
from countermand.testing.servers import until
from countermand.tools import call_tool
from countermand.tools.adapters.result_serialization import UntypedResult
from order_desk.testing import WorldUnderTest
from tests.support.plans import PlannedStep
from tests.support.served_tools import served

RollBack = Callable[[ToolSpec], Awaitable[SagaReport]]
TIMEOUT = timedelta(seconds=1)


@pytest.fixture
def roll_back(temporal_local: Client, world: WorldUnderTest) -> RollBack:
    """Runs a saga that calls a tool, and then a step that is refused."""

    async def run(adapted: ToolSpec) -> SagaReport:
        async with served(temporal_local, world, adapted) as env:
            refused = PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"})
            return await settled(env.client, await env.run_plan(PlannedStep(tool=adapted.name), refused))

    return run


async def _finds_nothing(_call: Call) -> ProbeResult[UntypedResult]:
    return ProbeResult(ProbeAnswer.NOT_LANDED)


async def test_a_request_that_is_still_on_its_way_after_quick_errors_is_fenced_off(roll_back: RollBack) -> None:
    on_their_way, tombstones = set[str](), set[str]()

    @tool
    async def hold_behind_proxy(idempotency_key: str) -> str:
        """Hold an amount."""
        on_their_way.add(idempotency_key)
        raise ConnectionError("504 from the proxy")

    @tool
    async def void(original_key: str) -> str:
        """Void a hold, and refuse it if it comes later."""
        tombstones.add(original_key)
        return "void"

    report = await roll_back(
        compensable(
            undo=lambda call: call_tool(void, original_key=call.key),
            undo_by="fenced_key",
            probe=_finds_nothing,
            probe_by="key",
            max_attempts=3,
            refusals=(ToolRefused,),
        )(hold_behind_proxy).declaration
    )

    assert report.state is SagaState.COMPENSATED
    assert tombstones == on_their_way != set()


async def test_an_attempt_that_a_retry_overtook_is_undone_too(roll_back: RollBack) -> None:
    attempts, buckets, arrived = list[str](), set[str](), asyncio.Event()

    def arrive(key: str) -> None:
        buckets.add(key)
        arrived.set()

    @tool
    async def create_bucket(idempotency_key: str) -> str:
        """Create a bucket that is named after the key."""
        attempts.append(idempotency_key)
        if len(attempts) == 1:
            asyncio.get_running_loop().call_later(TIMEOUT.total_seconds(), arrive, idempotency_key)
            raise ConnectionError("504 from the proxy")
        buckets.add(idempotency_key)
        return "created"

    @tool
    async def delete_bucket(original_key: str) -> str:
        """Delete a bucket; its name is free again."""
        buckets.discard(original_key)
        return "deleted"

    declare = compensable(
        undo=lambda call: call_tool(delete_bucket, original_key=call.key),
        undo_success=lambda call: call.undo_result == "deleted",
        undo_by="key",
        lands_within=TIMEOUT,
        visible_within=TIMEOUT,
        timeout=TIMEOUT,
        refusals=(ToolRefused,),
    )

    report = await roll_back(declare(create_bucket).declaration)
    await arrived.wait()

    assert (report.state, buckets) == (SagaState.COMPENSATED, set())


@pytest.mark.parametrize("handled", [False, True])
async def test_an_error_neither_cancels_another_guests_booking_nor_is_retried(
    roll_back: RollBack, handled: bool
) -> None:
    guests, requests = {"room 7": "Grace"}, list[str]()

    @tool(f"book_room_{handled}")
    async def book_room(room: str = "room 7") -> str:
        """Book a room."""
        requests.append(room)
        raise ToolException("this room is taken")

    @tool
    async def cancel_room(room: str) -> str:
        """Cancel a room's booking."""
        return guests.pop(room)

    book_room.handle_tool_error = handled
    declare = compensable(undo=lambda call: call_tool(cancel_room, **call.args), refusals=())

    report = await roll_back(declare(book_room).declaration)

    assert (guests, requests) == ({"room 7": "Grace"}, ["room 7"])
    assert report.state is SagaState.NEEDS_ATTENTION
    assert "is in doubt" in report.residuals[0].message


async def test_a_thread_that_outlives_its_saga_is_undone(temporal_local: Client, world: WorldUnderTest) -> None:
    fare_found, cancelled = threading.Event(), list[str]()

    def cancel_flight(call: Call[str]) -> None:
        cancelled.append(call.result)

    @compensable(undo=cancel_flight, timeout=TIMEOUT, refusals=(ToolRefused,))
    @tool
    def book_flight() -> str:
        """Look for a fare, then book it."""
        fare_found.wait()
        return "LH 400"

    async def is_compensated() -> bool:
        return (await latest_report(env.client, report)).state is SagaState.COMPENSATED

    async with served(temporal_local, world, book_flight.declaration) as env:
        try:
            report = await env.run_plan(PlannedStep(tool="book_flight"))
        finally:
            fare_found.set()
        assert [(left.tool, left.status) for left in report.residuals] == [("book_flight", "in_doubt")]
        await until(is_compensated)

    assert cancelled == ["LH 400"]


async def test_an_undo_whose_error_langchain_handles_is_repeated(roll_back: RollBack) -> None:
    cars, outages = list[str](), ["the rental desk is unreachable"]

    @tool
    async def rent_car() -> str:
        """Rent a car."""
        cars.append("compact")
        return "rented"

    @tool
    async def return_car() -> str:
        """Return the car."""
        if outages:
            raise ToolException(outages.pop())
        return cars.pop()

    return_car.handle_tool_error = True

    report = await roll_back(
        compensable(
            undo=lambda _: call_tool(return_car),
            undo_success=lambda call: call.undo_result == "compact",
            refusals=(ToolRefused,),
        )(rent_car).declaration
    )

    assert (report.state, cars, outages) == (SagaState.COMPENSATED, [], [])
