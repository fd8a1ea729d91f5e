"""The calls of one process that need the same lock."""

import asyncio
from datetime import timedelta

from countermand.saga.client.admission import AdmissionController
from countermand.saga.client.lock_queues import LocalLockQueues

TIMEOUT = timedelta(seconds=0.2)


async def test_all_calls_in_a_stalled_queue_leave_it_together_with_their_timeout_used_up() -> None:
    queues = LocalLockQueues(AdmissionController(timedelta(minutes=10)))
    all_are_asking = asyncio.Barrier(60)

    async def call() -> timedelta:
        async with queues.turn(["stock"], TIMEOUT, is_new=True) as ticket:
            await all_are_asking.wait()
            return ticket.stalled

    stalled = await asyncio.wait_for(asyncio.gather(*(call() for _ in range(60))), 60)

    assert min(stalled[4:]) >= TIMEOUT
