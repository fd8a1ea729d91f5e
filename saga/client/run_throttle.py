"""``RunThrottle``: where new runs wait before their first node, while their process is busy with a backlog of sagas.

Admission makes a run wait at its first effect. But the nodes before that take processor time too. Say they take 15 ms,
and 100 runs arrive per second: the process would do nothing else, and commit no saga. Sync runs need no throttle, since
their number is limited by the application's threads.

If only Temporal is slow, the process has time to spare. Runs then start, and those without an effect never wait long.
"""

import asyncio
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from countermand.saga.client.admission import MAX_WAITING, AdmissionController

LONG_BACKLOG = 32
"""How many waiting sagas are enough to use every permit that becomes free."""

_BUSY_SHARE = 0.5
"""The share of one core from which a process counts as busy."""

_BUSY_MACHINE = 2
"""The load average for each core above which a process counts as busy, however little time it gets."""

_POLL_INTERVAL = 0.02
"""Seconds between polls of the backlog. Only the run at the head of a queue polls."""

_SAMPLE_INTERVAL = 1.0
"""Seconds between two measurements of the processor time."""


@dataclass
class _WaitingRuns:
    """The runs that wait on one event loop. The run at its head holds the lock ``first``."""

    length: int = 0
    first: asyncio.Lock = field(default_factory=asyncio.Lock)


class RunThrottle:
    """Lets the async runs of a process start, in the order of their arrival.

    Args:
        admission: The process's admission control, which knows the backlog and how long a run may wait.
        is_busy: Says whether the process is short of processor time.
    """

    def __init__(self, admission: AdmissionController, is_busy: Callable[[], bool]) -> None:
        self._admission = admission
        self._is_busy = is_busy
        self._queues = WeakValueDictionary[asyncio.AbstractEventLoop, _WaitingRuns]()

    async def enter(self) -> None:
        """Wait, on the application's event loop, until a run may start. Raises ``Overloaded``."""
        admission = self._admission
        queue = self._queues.setdefault(asyncio.get_running_loop(), _WaitingRuns())
        # A long queue alone may be a burst of runs that have just arrived, and that will start without waiting.
        if queue.length >= MAX_WAITING and admission.is_congested:
            raise admission.reject(f"{MAX_WAITING:,} other runs already wait to start")
        arrived = asyncio.get_running_loop().time()
        queue.length += 1
        try:
            with admission.metrics.waiting_in("start"):
                async with queue.first:
                    await self._wait_for_room(arrived)
        finally:
            queue.length -= 1

    async def _wait_for_room(self, arrived: float) -> None:
        """At the head of the queue, wait while the process is both busy and has a long backlog of sagas."""
        # This lets only one run start in each iteration of the loop, and costs microseconds if the loop is idle. If all
        # runs shared a saturated loop, none would get as far as its first effect, and there would be no backlog to see.
        await asyncio.sleep(0)
        patience = self._admission.patience.total_seconds()
        while self._is_busy() and self._admission.backlog >= LONG_BACKLOG:
            if asyncio.get_running_loop().time() - arrived >= patience:
                raise self._admission.reject(f"it has waited {patience:g} s to start")
            await asyncio.sleep(_POLL_INTERVAL)


class CpuLoadMonitor:
    """Whether this process has used much processor time between the last two samples, or has had to wait for it."""

    def __init__(self) -> None:
        self._sampled_at = time.monotonic()
        self._used = time.process_time()
        self._is_high = False

    def is_high(self) -> bool:
        """Whether the process counts as busy. Takes a sample if one is due."""
        elapsed = time.monotonic() - self._sampled_at
        if elapsed >= _SAMPLE_INTERVAL:
            share = (time.process_time() - self._used) / elapsed
            self._is_high = share >= _BUSY_SHARE or _is_machine_overloaded()
            self._sampled_at = time.monotonic()
            self._used = time.process_time()
        return self._is_high


def _is_machine_overloaded() -> bool:
    """Whether so many processes want the processors that this one is short of time, however little it has used."""
    if not hasattr(os, "getloadavg"):  # Windows has no load average.
        return False
    last_minute, _, _ = os.getloadavg()
    return last_minute > _BUSY_MACHINE * (os.cpu_count() or 1)
