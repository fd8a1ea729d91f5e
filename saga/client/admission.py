"""Admission control: a process sends its sagas' requests only as fast as Temporal takes them.

A request needs a permit from when it is sent until its saga has accepted it. That takes one workflow task, and does not
depend on a provider, a model or a person. If Temporal or the workers fall behind, permits stay taken for longer, and
requests wait here, where that costs nothing and no timeout runs::

    open sagas and rollbacks    o o ------------.
                                                 >---  [ o o o o ]  --->  Temporal
    sagas that have not begun   o o o o o o o --'        permits

A saga begins only while no open one waits, so a backlog consists of runs that have had no effect. The number of permits
adapts as TCP's congestion window does (RFC 5681): it grows slowly while requests are accepted in time, and shrinks by a
factor when one is late.
"""

import asyncio
import math
import threading
from collections import deque
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Literal

from temporalio.common import MetricMeter

from countermand.saga.model.errors import Overloaded

MAX_WAITING = 10_000
"""How many runs may wait in one queue. This bounds the memory that they take."""

_MIN_PERMITS = 2
_INITIAL_PERMITS = 8
_MAX_PERMITS = 500
_SHRINKS_TO = 0.8

_ALWAYS_IN_TIME = 0.25
_NEVER_IN_TIME = 2.0
"""Within these bounds, in seconds, a request is in time if it takes at most three times as long as the fastest one."""

_PERMIT_TIMEOUT = 5.0
"""Seconds after which a request loses its permit, so that a saga which does not answer can't keep others waiting."""

_RECENT = 10.0
"""Seconds for which an accepted request shows that Temporal and the workers are up."""

_RECENT_IN_BURST = 60.0
"""The same, while requests wait here. It is longer because an overloaded machine may stall a process for 30 s."""

QueueName = Literal["start", "new", "open", "lock"]
"""What is waited for: the start of a run; a permit, for a new saga or an open one; or a turn at a lock."""


class QueueMetrics:
    """The metrics of a process's queues. docs/reference/operations.md lists them."""

    def __init__(self, meter: MetricMeter) -> None:
        self._waiting = meter.create_gauge("countermand_admission_waiting", "Requests that wait, by queue.")
        self._waits = meter.create_histogram_timedelta("countermand_admission_wait", "How long requests have waited.")
        self.permits = meter.create_gauge("countermand_admission_places", "How many requests may be sent at once.")
        self.rejections = meter.create_counter("countermand_admission_rejections", "Runs that were turned away.")
        self._lengths: dict[QueueName, int] = {"start": 0, "new": 0, "open": 0, "lock": 0}
        # Runs wait to start on the application's loops.
        self._counting = threading.Lock()
        # Prometheus sees no increase in the first sample of a counter.
        self.rejections.add(0)

    @contextmanager
    def waiting_in(self, queue: QueueName) -> Generator[None]:
        """Count the body as waiting in a queue, and record how long it takes."""
        began = _now()
        self._add(queue, 1)
        try:
            yield
        finally:
            self._add(queue, -1)
            self._waits.record(timedelta(seconds=_now() - began), {"queue": queue})

    def _add(self, queue: QueueName, change: int) -> None:
        with self._counting:
            self._lengths[queue] += change
            self._waiting.set(self._lengths[queue], {"queue": queue})


class AdmissionController:
    """The permits of one process. They are taken and freed only on the engine's loop.

    Attributes:
        patience: How long a new saga may wait.
        metrics: The metrics of the process's queues. Replace them only before the first request.
    """

    def __init__(self, patience: timedelta) -> None:
        self.patience = patience
        self.metrics = QueueMetrics(MetricMeter.noop)
        self._limit = float(_INITIAL_PERMITS)
        self._taken = 0
        # The requests that wait: those of open sagas, and those that would begin one. A result grants a permit.
        self._open = deque[asyncio.Future[None]]()
        self._new = deque[asyncio.Future[None]]()
        self._fastest = math.inf
        self._accepted_at = -math.inf
        self._shrunk_at = -math.inf

    @property
    def is_congested(self) -> bool:
        """Whether Temporal is known to be up, but has more requests than it takes in time.

        A recently accepted request shows the first. Waiting requests, or a limit that has just shrunk, show the second.
        """
        since_accepted = _now() - self._accepted_at
        if self._open or self._new:
            return since_accepted < _RECENT_IN_BURST
        return since_accepted < _RECENT and _now() - self._shrunk_at < _RECENT

    @property
    def backlog(self) -> int:
        """How many sagas wait to begin."""
        return len(self._new)

    async def enter(self, *, is_new: bool = False, waited: float = 0) -> AdmissionPermit:
        """Wait for a permit. The caller must release it.

        Args:
            is_new: Whether the request would begin a saga. Only then is the wait limited.
            waited: The seconds of that limit which its run has already used.

        Raises:
            Overloaded: The saga has waited too long, or too many others wait.
        """
        if is_new and len(self._new) >= MAX_WAITING:
            raise self.reject(f"{MAX_WAITING:,} other runs already wait for Temporal")
        with self.metrics.waiting_in("new" if is_new else "open"):
            if self._taken < int(self._limit):
                self._taken += 1
            elif is_new:
                await self._wait_in(self._new, at_most=self.patience.total_seconds() - waited)
            else:
                await self._wait_in(self._open)
        return AdmissionPermit(self)

    async def _wait_in(self, queue: deque[asyncio.Future[None]], at_most: float | None = None) -> None:
        """Wait until ``free`` grants a permit. Raises ``Overloaded`` after ``at_most`` seconds."""
        turn = asyncio.get_running_loop().create_future()
        queue.append(turn)
        try:
            await asyncio.wait([turn], timeout=at_most)
        except asyncio.CancelledError:
            if turn.done():
                # The permit was granted just as we were cancelled, so it goes to the next in line.
                self.free()
            raise
        finally:
            if not turn.done():
                queue.remove(turn)
        if not turn.done():
            raise self.reject(f"it has waited {self.patience.total_seconds():g} s for Temporal")

    def reject(self, why: str) -> Overloaded:
        """Count a run that is not admitted, and return its error."""
        self.metrics.rejections.add(1)
        return Overloaded(why)

    def free(self) -> None:
        """Release a permit, and grant all free permits to waiting requests. Those of open sagas come first."""
        self._taken -= 1
        while self._taken < int(self._limit):
            queue = self._open or self._new
            if not queue:
                return
            self._taken += 1
            queue.popleft().set_result(None)

    def adapt(self, sent: float, *, is_accepted: bool) -> None:
        """Adapt the limit to a request that was sent at this time, and is accepted now or has lost its permit."""
        latency = _now() - sent
        if is_accepted:
            self._record_accepted(latency)

        in_time = min(max(3 * self._fastest, _ALWAYS_IN_TIME), _NEVER_IN_TIME)
        if latency <= in_time:
            # The limit grows by one permit for each full round of requests. It grows only while all permits are taken,
            # since fewer requests don't show that Temporal could take more.
            if self._taken >= int(self._limit):
                self._limit = min(self._limit + 1 / self._limit, _MAX_PERMITS)
        elif sent > self._shrunk_at:
            # The request was late. One that was sent before the last shrinking says nothing about the new limit, and so
            # does not shrink it again.
            self._limit = max(self._limit * _SHRINKS_TO, _MIN_PERMITS)
            self._shrunk_at = _now()
        self.metrics.permits.set(int(self._limit))

    def _record_accepted(self, latency: float) -> None:
        """Record that Temporal is up, and update the latency against which requests are measured."""
        self._accepted_at = _now()
        if self._limit == _MIN_PERMITS:
            # With the fewest permits, this process can't be the cause of the latency. So it is the new normal.
            self._fastest = latency
        else:
            self._fastest = min(self._fastest, latency)


class AdmissionPermit:
    """The right to send one request.

    Attributes:
        is_unused: Whether the permit is held, and no request has been sent with it.
    """

    def __init__(self, admission: AdmissionController) -> None:
        self.is_unused = True
        self._admission = admission
        self._is_held = True

    @contextmanager
    def sending(self) -> Generator[None]:
        """Surround a request until it is accepted. The permit is released afterwards."""
        self.is_unused = False
        sent = _now()
        expiry = asyncio.get_running_loop().call_later(_PERMIT_TIMEOUT, self._expire, sent)
        try:
            yield
            self._admission.adapt(sent, is_accepted=True)
        finally:
            expiry.cancel()
            self.release()

    def release(self) -> None:
        """Release the permit, if it is still held."""
        self.is_unused = False
        if self._is_held:
            self._is_held = False
            self._admission.free()

    def _expire(self, sent: float) -> None:
        """Take the permit from a request that is still not accepted. The request itself continues."""
        self._admission.adapt(sent, is_accepted=False)
        self.release()


def _now() -> float:
    return asyncio.get_running_loop().time()
