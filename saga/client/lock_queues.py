"""Queues a process's calls that need the same lock, so that only the first few request it at a time.

A lock lets one saga run at a time, however many Temporal could take. If 500 calls asked at once, they would only load
Temporal and the database. As in the table of locks, the timeout runs only while the queue is stalled::

    call 9 arrives      call 3 is made      call 4 is made         the holder hangs           call 9 asks
          |-------------------|-------------------|------------------- lock_timeout -------------------|

The call then asks with its ``lock_timeout`` used up. It is refused at once, unless the
lock has meanwhile moved on among the sagas of other processes.

Only a saga without locks waits here. One that has a lock may be part of a deadlock, which the table of locks must see.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta

from countermand.saga.client.admission import AdmissionController

_ASKING = 4
"""How many calls of a process ask for one lock at a time. More than one, so that the next is ready when it is free."""


@dataclass
class _LockWaiters:
    """The calls for one lock.

    Attributes:
        turns: Held by the calls that may ask for the lock.
        calls: How many calls wait for a turn or have one.
        moved: When one of the calls was last made, by the loop's clock.
    """

    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_ASKING))
    calls: int = 0
    moved: float = 0


@dataclass
class LockQueueTicket:
    """Tracks how long a call waits in the queues of its locks.

    Attributes:
        patience: The most seconds that the call may spend in the queues.
        waited: The seconds that it has spent there.
        stalled: The part of that time in which its queue has not moved. Only this counts towards its ``lock_timeout``.
        has_got_locks: Set by the call once it was made, which moves its queues.
    """

    patience: float
    waited: float = 0
    stalled: timedelta = timedelta()
    has_got_locks: bool = False


class LocalLockQueues:
    """The queues of one process, by the names of their locks. Used only on the engine's loop."""

    def __init__(self, admission: AdmissionController) -> None:
        self._admission = admission
        self._queues: dict[str, _LockWaiters] = {}

    @asynccontextmanager
    async def turn(
        self, names: Iterable[str], lock_timeout: timedelta, *, is_new: bool
    ) -> AsyncGenerator[LockQueueTicket]:
        """Wait until a call may ask for its locks, and hold its turn while the body sends it.

        The wait also ends when the call's ``lock_timeout`` is used up.

        Raises:
            Overloaded: The call ``is_new``, so that it would begin its saga, and has exceeded the admission timeout.
        """
        patience = self._admission.patience.total_seconds() if is_new else math.inf
        ticket = LockQueueTicket(patience)
        async with AsyncExitStack() as stack:
            # A fixed order prevents deadlocks between calls.
            for name in sorted(names):
                await stack.enter_async_context(self._turn_at(name, ticket, lock_timeout))
            if ticket.waited >= patience:
                raise self._admission.reject(f"it has waited {ticket.waited:.0f} s for a lock")
            yield ticket

    @asynccontextmanager
    async def _turn_at(self, name: str, ticket: LockQueueTicket, lock_timeout: timedelta) -> AsyncGenerator[None]:
        """Wait in the queue of one lock. If the wait runs out, the body runs without a turn."""
        queue = self._queues.setdefault(name, _LockWaiters())
        queue.calls += 1
        acquiring = asyncio.create_task(queue.turns.acquire())
        try:
            with self._admission.metrics.waiting_in("lock"):
                await self._wait(acquiring, queue, ticket, lock_timeout)
            yield
        finally:
            if ticket.has_got_locks:
                queue.moved = asyncio.get_running_loop().time()
            has_got_turn = not acquiring.cancel()  # Only a task that is done can't be cancelled.
            if has_got_turn:
                queue.turns.release()
            queue.calls -= 1
            if not queue.calls:
                del self._queues[name]

    async def _wait(
        self, acquiring: asyncio.Task[bool], queue: _LockWaiters, ticket: LockQueueTicket, lock_timeout: timedelta
    ) -> None:
        """Wait for a turn, until the queue has stood still for too long, or the call's patience is used up."""
        loop = asyncio.get_running_loop()
        arrived = loop.time()
        may_stall = (lock_timeout - ticket.stalled).total_seconds()
        patience_ends = arrived + ticket.patience - ticket.waited

        def stalled_since() -> float:
            return max(arrived, queue.moved)

        while not acquiring.done():
            # The deadline moves with the queue, so it is computed again after each wait.
            deadline = min(stalled_since() + may_stall, patience_ends)
            seconds_left = deadline - loop.time()
            if seconds_left <= 0:
                break
            await asyncio.wait([acquiring], timeout=seconds_left)

        ticket.waited += loop.time() - arrived
        ticket.stalled += timedelta(seconds=round(loop.time() - stalled_since(), 1))
