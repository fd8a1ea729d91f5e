"""Load changes only latency: runs wait for Temporal, for a lock and for a thread, and no healthy one fails.

``benchmarks/overload.py`` has the full sizes.
"""

import asyncio
import threading
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any, override

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from temporalio import activity
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput

from countermand import (
    Call,
    Countermand,
    Limit,
    Limits,
    Money,
    Overloaded,
    Policy,
    Principal,
    ToolRefused,
    compensable,
)
from countermand.saga.client.admission import AdmissionPermit
from countermand.saga.model.activity_inputs import StepInput
from countermand.testing.harness import ToolInterceptor
from tests.support.declarations import RAISES
from tests.support.own_graphs import THREAD, Desk, Obedient, simulated_settings, with_deadline

DEADLINE = 30
MORE_THAN_A_LOOPS_THREADS = 33


async def buy(sagas: Countermand, tool: Any, what: str, **options: Any) -> None:
    async with sagas.transaction(**options):
        await tool.ainvoke({"what": what})


async def at_once(count: int, run: Callable[[str], Awaitable[object]]) -> list[object]:
    return await asyncio.gather(*(run(f"seat {number:03}") for number in range(count)), return_exceptions=True)


async def test_a_burst_under_one_daily_limit_gets_exactly_that_limit(sagas: Countermand) -> None:
    desk = Desk(price=lambda _: Money(amount=100, currency="eur"), alternatives=[])
    principal = Principal(tenant=f"burst-{time.time_ns()}")
    policy = Policy(limits=Limits(day=Limit(count=25)))

    endings = await at_once(30, lambda what: buy(sagas, desk.book, what, policy=policy, principal=principal))

    assert len(desk.booked) == endings.count(None) == 25
    assert all("limit of 25 purchases" in str(ending) for ending in endings if ending)


@pytest.mark.nightly
async def test_calls_for_one_lock_wait_in_order_for_as_long_as_their_queue_moves(sagas: Countermand) -> None:
    """Together they hold the lock for longer than their recovery deadline."""
    desk = Desk()

    @compensable(undo=lambda call: desk.cancel(call.result), locks="stock of the burst", **RAISES)
    async def book(what: str) -> dict[str, int]:
        await asyncio.wait([asyncio.Future[None]()], timeout=0.15)
        return desk.reserve(what)

    async with with_deadline(sagas, 4) as impatient:
        assert await at_once(40, lambda what: buy(impatient, book, what)) == [None] * 40
    assert max(abs(desk.made.index(what) - place) for place, what in enumerate(desk.booked)) < 10


@pytest.mark.nightly
async def test_a_call_waits_for_each_holder_as_long_as_its_recovery_deadline(sagas: Countermand) -> None:
    """The sagas have a lock already, so all of them wait in the lock's table. The last one waits for 7 seconds."""
    own = Desk(locks="basket:{args.what}")
    desk = Desk()

    @compensable(undo=lambda call: desk.cancel(call.result), locks="slow stock", **RAISES)
    async def take(what: str) -> dict[str, int]:
        await asyncio.wait([asyncio.Future[None]()], timeout=0.5)
        return desk.reserve(what)

    async def order(what: str) -> None:
        async with impatient.transaction():
            await own.book.ainvoke({"what": what})
            await take.ainvoke({"what": what})

    async with with_deadline(sagas, 5) as impatient:
        assert await at_once(15, order) == [None] * 15
    assert len(desk.booked) == len(own.booked) == 15


async def test_all_calls_for_a_lock_that_is_kept_are_refused(sagas: Countermand) -> None:
    """The unit tests of the queues and of the table show that each waits for only one timeout."""
    desk = Desk(locks="kept stock")

    async with with_deadline(sagas, 2) as impatient, impatient.transaction():
        await desk.book.ainvoke({"what": "all"})
        burst = at_once(10, lambda what: buy(impatient, desk.book, what))
        endings = await asyncio.create_task(burst, context=Context())

    assert all("still in use by another saga after 2 s" in str(ending) for ending in endings)
    assert desk.made == ["all"]


@asynccontextmanager
async def all_permits_taken(sagas: Countermand) -> AsyncGenerator[None]:
    """Hold every admission permit, as requests do that Temporal has yet to accept.

    A burst would not do: a fast server accepts its requests as quickly as they are made, and then none waits.
    """
    engine = sagas._running_engine()
    permits: list[AdmissionPermit] = []

    async def take_all() -> None:
        with suppress(Overloaded):
            while True:
                permits.append(await engine.admission.enter(is_new=True))

    async def release_all() -> None:
        for permit in permits:
            permit.release()

    await asyncio.wrap_future(engine.submit(take_all()))
    yield
    await asyncio.wrap_future(engine.submit(release_all()))


async def test_a_run_that_waits_too_long_is_turned_away_with_nothing_done(tmp_path: Path) -> None:
    desk = Desk()
    impatient = simulated_settings(tmp_path).model_copy(update={"admission_seconds": 0.001})

    async with Countermand(settings=impatient) as sagas:
        async with all_permits_taken(sagas):
            with pytest.raises(Overloaded):
                await buy(sagas, desk.book, "seat")
        assert desk.made == []

        await buy(sagas, desk.book, "seat")

    assert desk.made == ["seat"]


async def test_a_run_with_an_effect_is_never_turned_away_from_a_lock(tmp_path: Path) -> None:
    own = Desk()
    desk = Desk()
    all_have_booked = asyncio.Barrier(8)
    impatient = simulated_settings(tmp_path).model_copy(update={"admission_seconds": 0.001})

    @compensable(undo=lambda call: desk.cancel(call.result), locks="stock", **RAISES)
    async def take(what: str) -> dict[str, int]:
        return desk.reserve(what)

    async def order(what: str) -> None:
        async with sagas.transaction():
            await own.book.ainvoke({"what": what})
            await all_have_booked.wait()
            await take.ainvoke({"what": what})

    async with Countermand(settings=impatient) as sagas:
        assert await at_once(8, order) == [None] * 8

    assert len(desk.booked) == 8


@pytest.mark.parametrize("again", [None, {"messages": ["book:seat"]}], ids=["resumed", "sent again"])
async def test_a_thread_whose_call_was_turned_away_can_go_on(tmp_path: Path, again: object) -> None:
    desk = Desk()
    impatient = simulated_settings(tmp_path).model_copy(update={"admission_seconds": 0.001})

    async with Countermand(settings=impatient) as sagas:
        agent: Any = sagas.wrap(create_agent(Obedient(script=()), [desk.book], checkpointer=InMemorySaver()))
        async with all_permits_taken(sagas):
            with pytest.raises(Overloaded):
                await agent.ainvoke({"messages": ["book:seat"]}, THREAD)
        messages = (await agent.ainvoke(again, THREAD))["messages"]

    assert desk.made == desk.booked == ["seat"]
    for message, following in pairwise(messages):
        assert bool(getattr(message, "tool_calls", None)) == (following.type == "tool")


async def test_chats_are_turned_away_with_nothing_done(tmp_path: Path) -> None:
    desk = Desk()
    impatient = simulated_settings(tmp_path).model_copy(update={"admission_seconds": 0.001})

    async with Countermand(desk.book, settings=impatient) as sagas:
        served = sagas.serve(desk.agent("book:seat"), name="box-office")
        async with all_permits_taken(sagas):
            with pytest.raises(Overloaded):
                await sagas.chat(served).asay("A seat")
        assert desk.made == []

        await sagas.chat(served).asay("A seat")

    assert desk.made == desk.booked == ["seat"]


@pytest.mark.real_temporal
async def test_sagas_that_wait_for_their_providers_hold_no_place_and_no_thread_of_the_application(
    sagas: Countermand,
) -> None:
    desk = Desk()
    all_are_calling = threading.Barrier(MORE_THAN_A_LOOPS_THREADS)

    @compensable(undo=lambda call: desk.cancel(call.result), timeout=timedelta(seconds=DEADLINE), **RAISES)
    def book(what: str) -> dict[str, int]:
        all_are_calling.wait(DEADLINE)
        return desk.reserve(what)

    await at_once(MORE_THAN_A_LOOPS_THREADS, lambda what: buy(sagas, book, what))

    assert len(desk.booked) == MORE_THAN_A_LOOPS_THREADS


async def test_undos_that_hang_delay_no_other_saga(sagas: Countermand) -> None:
    hanging, priced = Desk(), Desk(price=lambda _: Money(amount=100, currency="eur"), alternatives=[])
    all_hang = threading.Barrier(MORE_THAN_A_LOOPS_THREADS + 1)
    recovered = threading.Event()

    def cancel(call: Call[dict[str, int]]) -> None:
        all_hang.wait(DEADLINE)
        recovered.wait(DEADLINE)
        hanging.cancel(call.result)

    @compensable(undo=cancel, timeout=timedelta(seconds=2 * DEADLINE), **RAISES)
    async def hold(what: str) -> dict[str, int]:
        return hanging.reserve(what)

    async def roll_back(what: str) -> None:
        async with sagas.transaction():
            await hold.ainvoke({"what": what})
            raise ToolRefused("no")

    rollbacks = asyncio.create_task(at_once(MORE_THAN_A_LOOPS_THREADS, roll_back))
    await asyncio.to_thread(all_hang.wait, DEADLINE)
    await buy(sagas, priced.book, "room", policy=Policy(limits=Limits(saga=Limit(count=1))))
    undone_meanwhile = [*hanging.cancelled]
    recovered.set()
    await rollbacks

    assert (priced.booked, undone_meanwhile, hanging.booked) == (["room"], [], [])


class Delay(ToolInterceptor):
    """Holds up a call's first activity without heartbeats: ``undelivered`` before its code, any other after it."""

    def __init__(self) -> None:
        super().__init__()
        self.is_sent_again = asyncio.Event()
        self.has_arrived = asyncio.Event()

    @override
    async def around(self, given: ExecuteActivityInput, inner: ActivityInboundInterceptor) -> object:
        if activity.info().activity_type != "book":
            return await inner.execute_activity(given)
        raw: Any = given.args[0]
        step = activity.payload_converter().from_payload(raw[0].payload, StepInput)
        if step.if_lost:
            answer = await inner.execute_activity(given)
            if step.args["what"] == "undelivered":
                self.is_sent_again.set()
            await self.has_arrived.wait()
            return answer
        if step.args["what"] != "undelivered":
            await inner.execute_activity(given)
            await asyncio.Event().wait()
        await self.is_sent_again.wait()
        try:
            return await inner.execute_activity(given)
        finally:
            self.has_arrived.set()


@pytest.mark.real_temporal
async def test_a_call_that_temporal_has_not_delivered_is_sent_again_and_no_other(sagas: Countermand) -> None:
    desk = Desk()
    shop = Countermand(name="slow-shop", settings=sagas.settings, lease=timedelta(seconds=10))
    shop.interceptors.append(Delay())

    async with shop:
        calls = (buy(shop, desk.book, what) for what in ("undelivered", "unanswered"))
        undelivered, unanswered = await asyncio.gather(*calls, return_exceptions=True)

    assert sorted(desk.made) == ["unanswered", "undelivered"]
    assert (undelivered, unanswered, desk.cancelled) == (None, None, [])


async def test_a_timeout_starts_with_the_code_of_its_tool(sagas: Countermand) -> None:
    """The application's loop is busy for longer than the timeout, from when the call is sent."""
    desk = Desk()

    @compensable(undo=lambda call: desk.cancel(call.result), timeout=timedelta(seconds=0.5), **RAISES)
    async def book(what: str) -> dict[str, int]:
        return desk.reserve(what)

    async def keep_busy() -> None:
        while not sagas.activities.dispatchers:  # noqa: ASYNC110 - it must not miss the moment
            await asyncio.sleep(0)
        threading.Event().wait(1.5)

    await asyncio.gather(buy(sagas, book, "seat"), keep_busy())

    assert desk.booked == ["seat"]
