"""The calls of one process that want the same lock wait here in order, and only the first few ask for it.

A lock lets one saga run at a time, however many Temporal could take. If 500 calls asked at once, they would only slow
the lock's workflow down. As in that workflow, only the time counts in which the queue has not moved::

    call 9 arrives      call 3 is made      call 4 is made         the holder hangs           call 9 asks
          |-------------------|-------------------|------------------- lock_timeout -------------------|

The call then asks with its ``lock_timeout`` used up. The lock's workflow, or *table*, refuses it at once, unless the
lock has meanwhile moved on among the sagas of other processes.

Only a saga without locks waits here. One that has a lock may be part of a deadlock, which the lock tables must see.
"""

import asyncio
import math
from collections.abc import AsyncGenerator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from datetime import timedelta

from countermand.agents.calls.admission import Admission

_ASKING = 4
"""How many calls of a process ask for one lock at a time. More than one, so that the next is ready when it is free."""


@dataclass
class _Queue:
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
class Turn:
    """A call's way through the queues of its locks.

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


class LockQueues:
    """The queues of one process, by the names of their locks. Used only on the engine's loop."""

    def __init__(self, admission: Admission) -> None:
        self._admission = admission
        self._queues: dict[str, _Queue] = {}

    @asynccontextmanager
    async def turn(self, names: Iterable[str], lock_timeout: timedelta, *, is_new: bool) -> AsyncGenerator[Turn]:
        """Wait until a call may ask for its locks, and hold its turn while the body sends it.

        The wait also ends when the call's ``lock_timeout`` is used up.

        Raises:
            Overloaded: The call ``is_new``, so that it would begin its saga, and has used up the admission's patience.
        """
        patience = self._admission.patience.total_seconds() if is_new else math.inf
        turn = Turn(patience)
        async with AsyncExitStack() as stack:
            # In one order, so that two calls can't wait for each other.
            for name in sorted(names):
                await stack.enter_async_context(self._turn_at(name, turn, lock_timeout))
            if turn.waited >= patience:
                raise self._admission.turn_away(f"it has waited {turn.waited:.0f} s for a lock")
            yield turn

    @asynccontextmanager
    async def _turn_at(self, name: str, turn: Turn, lock_timeout: timedelta) -> AsyncGenerator[None]:
        """Wait in the queue of one lock. If the wait runs out, the body runs without a turn."""
        queue = self._queues.setdefault(name, _Queue())
        queue.calls += 1
        acquiring = asyncio.create_task(queue.turns.acquire())
        try:
            with self._admission.meters.waiting_in("lock"):
                await self._wait(acquiring, queue, turn, lock_timeout)
            yield
        finally:
            if turn.has_got_locks:
                queue.moved = asyncio.get_running_loop().time()
            has_got_turn = not acquiring.cancel()  # Only a task that is done can't be cancelled.
            if has_got_turn:
                queue.turns.release()
            queue.calls -= 1
            if not queue.calls:
                del self._queues[name]

    async def _wait(self, acquiring: asyncio.Task[bool], queue: _Queue, turn: Turn, lock_timeout: timedelta) -> None:
        """Wait for a turn, until the queue has stood still for too long, or the call's patience is used up."""
        loop = asyncio.get_running_loop()
        arrived = loop.time()
        may_stall = (lock_timeout - turn.stalled).total_seconds()
        patience_ends = arrived + turn.patience - turn.waited

        def stalled_since() -> float:
            return max(arrived, queue.moved)

        while not acquiring.done():
            # The deadline moves with the queue, so it is computed again after each wait.
            deadline = min(stalled_since() + may_stall, patience_ends)
            seconds_left = deadline - loop.time()
            if seconds_left <= 0:
                break
            await asyncio.wait([acquiring], timeout=seconds_left)

        turn.waited += loop.time() - arrived
        turn.stalled += timedelta(seconds=round(loop.time() - stalled_since(), 1))
