"""The lease of a client-driven saga: how long its client may be silent before the saga ends by itself.

Say the lease is 30 s. A client renews it every 10 s, and with each call. If its process dies, the saga is rolled
back 30 s after the last renewal. A run that waits for a person pauses the saga instead, and names a longer time.

No client can renew while Temporal is down. So the lease's last 15 s, its grace period, begin only when the saga sees
that a renewal is missing::

     0 s    the client renews, and Temporal goes down
    50 s    Temporal returns; the saga sees that its client is overdue, and waits until 65 s
    53 s    the client's renewal arrives, and the run continues

One client holds the lease at a time: the one that has started the saga, or has resumed it last. The saga rejects calls
from any other client, so two runs never mix their calls.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from datetime import timedelta

from temporalio import workflow

from countermand.saga.model.default_timeouts import grace_period
from countermand.saga.model.ids import CLIENT_OVERDUE
from countermand.saga.model.workflow_helpers import wait_until

TAKEOVER_AFTER = 0.5
"""The share of a lease after which a silent client has missed a renewal, and others no longer wait for it."""


class ClientLease:
    """The time that a client has left.

    Attributes:
        holder: The token of the client that holds the lease.
        duration: How long the client may be silent at present.
        is_paused: Whether the client has left on purpose, for another client to resume the saga.
        awaits_message: Whether the client's run has ended, and the thread's next message may continue the saga.
    """

    def __init__(self, duration: timedelta, holder: str) -> None:
        self.holder = holder
        self.duration = duration
        self.is_paused = False
        self.awaits_message = False
        self._usual_duration = duration
        self._renewed = workflow.now()
        self._requests = 0

    @property
    def is_serving(self) -> bool:
        """Whether the saga is working on a call of the client's."""
        return self._requests > 0

    @property
    def is_active(self) -> bool:
        """Whether the holder is still active: it has neither paused the saga nor missed a renewal."""
        if self.is_paused:
            return False
        return self.is_serving or workflow.now() < self._renewed + TAKEOVER_AFTER * self._usual_duration

    async def runs_out_before(self, is_over: Callable[[], bool]) -> bool:
        """Wait until the lease has run out, and return True; or until the saga ``is_over``, and return False."""
        while not is_over():
            if self._time_left > timedelta():
                # A renewal only moves the end, which the next round finds. A new duration may bring it nearer.
                await wait_until(lambda was=self.duration: is_over() or self.duration != was, within=self._time_left)
            elif self.is_paused or not await self._returns_in_grace_period(is_over):
                return True
        return False

    @property
    def _time_left(self) -> timedelta:
        """How long until a pause ends, or the grace period begins. No time passes while a call is being served."""
        allowed = self.duration if self.is_paused else self.duration - grace_period(self.duration)
        if self.is_serving:
            return allowed
        return self._renewed + allowed - workflow.now()

    async def _returns_in_grace_period(self, is_over: Callable[[], bool]) -> bool:
        def has_returned() -> bool:
            return is_over() or self._time_left > timedelta()

        # A short script that is about to exit finds the saga by this memo, and stays for its rollback.
        workflow.upsert_memo({CLIENT_OVERDUE: True})
        await wait_until(has_returned, within=grace_period(self.duration), summary="the client is overdue")
        # If no worker was running, the renewal and the timer arrive together.
        if not has_returned():
            return False
        workflow.upsert_memo({CLIENT_OVERDUE: None})
        return True

    @contextmanager
    def serving(self) -> Generator[None]:
        """Stop the clock while the body works on a call."""
        self._requests += 1
        try:
            yield
        finally:
            self._requests -= 1

    def renew(self) -> None:
        """Restart the lease period."""
        self._renewed = workflow.now()

    def pause(self, deadline: timedelta | None, *, for_message: bool) -> None:
        """Give the next client until ``deadline`` to resume the saga.

        Without a deadline, the current client only saved its state. A parallel task may do so after the pause.
        """
        if deadline is not None:
            self.duration = deadline
            self.is_paused = True
            self.awaits_message = for_message
        self.renew()

    def resume(self, holder: str) -> None:
        """Give the lease to a new client, with the usual time."""
        self.holder = holder
        self.duration = self._usual_duration
        self.is_paused = False
        self.renew()
