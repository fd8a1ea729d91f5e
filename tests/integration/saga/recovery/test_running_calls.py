"""A call without a key is not in doubt while its attempt may still be running."""

import asyncio
import threading
import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest

from countermand import Call, Countermand, SagaRolledBack, SagaState, compensable
from countermand.saga.model.reports import ResidualStatus
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import until
from countermand.testing.servers import DEADLINE
from tests.support.declarations import RAISES
from tests.support.own_graphs import Desk
from tests.support.sagas.segments import rolled_back, segment_ended
from tests.support.servers.tcp_proxy import tcp_proxy

pytestmark = pytest.mark.real_temporal


class SlowDesk(Desk):
    """Books a room only when it is let, and takes neither a key nor a probe."""

    def __init__(self, timeout: timedelta = timedelta(minutes=5)) -> None:
        super().__init__()
        self.has_begun = threading.Event()
        self.may_answer = threading.Event()

        @compensable(undo=lambda call: self.cancel(call.result), timeout=timeout, **RAISES)
        def book_room() -> dict[str, int]:
            self.has_begun.set()
            self.may_answer.wait(DEADLINE)
            return self.reserve("room")

        self.book_room = book_room

    @asynccontextmanager
    async def booking(self, sagas: Countermand) -> AsyncGenerator[str]:
        """Yield the id of a saga that has booked a seat, and waits for its room."""
        saga = sagas.transaction()

        def order() -> None:
            with suppress(SagaRolledBack), saga:
                self.book("seat")
                self.book_room()

        ordering = asyncio.create_task(asyncio.to_thread(order))
        await asyncio.to_thread(self.has_begun.wait, DEADLINE)
        try:
            yield saga.id
        finally:
            self.may_answer.set()
            await ordering


async def test_a_terminated_saga_waits_for_its_running_call_and_needs_nobody(sagas: Countermand) -> None:
    desk = SlowDesk()
    client = await sagas.client()
    async with desk.booking(sagas) as saga_id:
        await client.get_workflow_handle(saga_id).terminate()
        await recover(client, saga_id)

        report = await rolled_back(client, saga_id)

        assert (report.state, desk.booked) == (SagaState.COMPENSATING, [])
        assert [residual.status for residual in report.residuals] == [ResidualStatus.WAITING]
        assert (await sagas.areport(saga_id)).state is SagaState.COMPENSATING

    assert (await segment_ended(client, saga_id)).saga.state is SagaState.COMPENSATED
    assert (desk.made, desk.booked) == (["seat", "room"], [])


async def test_an_effect_that_shows_before_its_call_returns_needs_nobody(sagas: Countermand) -> None:
    desk = SlowDesk()
    may_land = threading.Event()

    def find(_call: Call) -> dict[str, int] | None:
        return {"number": 1} if "room" in desk.booked else None

    @compensable(undo=lambda call: desk.cancel(call.result), probe=find)
    def book_room() -> dict[str, int]:
        desk.has_begun.set()
        may_land.wait(DEADLINE)
        booking = desk.reserve("room")
        desk.may_answer.wait(DEADLINE)
        return booking

    desk.book_room = book_room
    client = await sagas.client()
    async with desk.booking(sagas) as saga_id:
        await client.get_workflow_handle(saga_id).terminate()
        await recover(client, saga_id)
        await rolled_back(client, saga_id)
        may_land.set()

        async def has_found_an_effect() -> bool:
            return any(residual.conflict for residual in (await sagas.areport(saga_id)).residuals)

        await until(has_found_an_effect)
        assert (await sagas.areport(saga_id)).state is SagaState.COMPENSATING

    async def is_undone() -> bool:
        return not desk.booked

    await until(is_undone)


async def test_the_call_of_a_terminated_saga_is_in_doubt_after_its_timeout(sagas: Countermand) -> None:
    desk = SlowDesk(timeout=timedelta(seconds=3))
    client = await sagas.client()
    async with desk.booking(sagas) as saga_id:
        await client.get_workflow_handle(saga_id).terminate()
        await recover(client, saga_id)

        async def needs_attention() -> bool:
            return (await sagas.areport(saga_id)).state is SagaState.NEEDS_ATTENTION

        await until(needs_attention)

        assert [residual.status for residual in (await sagas.areport(saga_id)).residuals] == [ResidualStatus.IN_DOUBT]


async def test_a_call_that_outlasts_an_outage_of_temporal_commits(sagas: Countermand) -> None:
    desk = SlowDesk()
    client = await sagas.client()
    async with tcp_proxy(int(sagas.settings.temporal_host.rpartition(":")[2])) as proxy:
        distant = sagas.settings.model_copy(update={"temporal_host": f"127.0.0.1:{proxy.port}"})
        async with Countermand(name=uuid.uuid4().hex, lease=timedelta(seconds=20), settings=distant) as app:
            async with desk.booking(app) as saga_id:
                handle = client.get_workflow_handle(saga_id)

                async def has_timed_out() -> bool:
                    events = (await handle.fetch_history()).events
                    calls = {
                        event.event_id
                        for event in events
                        if event.activity_task_scheduled_event_attributes.activity_id == "step:2"
                    }
                    return any(e.activity_task_timed_out_event_attributes.scheduled_event_id in calls for e in events)

                async def has_asked_again() -> bool:
                    run = await handle.describe()
                    calls = [each for each in run.raw_description.pending_activities if each.activity_id == "step:2"]
                    return run.close_time is not None or any(call.HasField("last_heartbeat_time") for call in calls)

                proxy.cut()
                await until(has_timed_out)
                proxy.heal()
                await until(has_asked_again)

            assert (await app.areport(saga_id)).state is SagaState.COMMITTED

    assert (desk.made, desk.booked) == (["seat", "room"], ["room", "seat"])
