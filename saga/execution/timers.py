"""When a pending call is polled next, and when an unavailable undo is tried again.

Both can take days, and each poll or retry adds events to a history whose size Temporal limits. So the pauses grow. A
bank transfer that is pending for three days is polled after 1 s, 2 s, 4 s and so on, and at last every 72 minutes.
Between two polls, the workflow has only a timer.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta

from temporalio import workflow

from countermand.saga.model.backoff import Backoff
from countermand.saga.model.pending import ValidatedCompletion
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.workflow_helpers import wait_until

_POLLS_PER_WAIT = 60
"""Pauses grow to at most 1/60 of the wait. A poll adds 11 events, so no wait adds 1,000 to the history."""

_WAIT_EVENTS = 5_000
_WAIT_BYTES = 5_000_000
"""The pauses of a wait grow tenfold whenever the history has grown by this much, which leaves room for the undos."""

_RETRY_EVENTS = 4_000
_RETRY_BYTES = 4_000_000
"""The pauses of retries double whenever the history has grown by this much, which keeps it within Temporal's limits."""

_SHORTEST_RETRY_PAUSE = timedelta(seconds=0.5)
_RETRY_BACKOFF = Backoff(_SHORTEST_RETRY_PAUSE.total_seconds(), 300, factor=1.5)


@dataclass
class PollSchedule:
    """The state of a step's wait for a call or undo that is pending at its provider.

    The outcome arrives in one of two ways. The saga polls the provider, or a webhook or an operator sends a
    completion. One with the status ``changed`` is only a hint to poll now.

    Attributes:
        pending: What is awaited, and until when.
        listening: A completion is accepted now. False during a poll, whose response the completion could contradict.
        hinted: The next poll is due now.
        overdue: The latest poll began after the deadline.
        received: The completion that ended the wait, if any.
    """

    pending: PendingStep
    listening: bool = False
    hinted: bool = False
    overdue: bool = False
    received: ValidatedCompletion | None = None
    _polls: int = 0
    _longest_pause: timedelta = timedelta()

    def refresh(self, pending: PendingStep) -> None:
        """Record that the same request is still pending, perhaps with a new message. Its pauses keep growing."""
        self.pending = pending

    def poll_now(self) -> None:
        """Make the next poll due at once."""
        self.hinted = True

    def listen(self) -> None:
        """Accept a completion from now on."""
        self.listening = True

    def stop_listening(self) -> None:
        """Reject completions, as during a poll."""
        self.listening = False

    def complete(self, received: ValidatedCompletion) -> None:
        """End the wait with a completion."""
        self.received = received
        self.stop_listening()

    async def until_due(self, *, polls: bool = True, interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait for the next poll, the deadline, a hint or a completion.

        Args:
            polls: Whether the provider can be asked. If not, there are no polls before the deadline.
            interrupted: Ends the wait early.
        """
        left = self.pending.deadline - workflow.now()
        pause = self._next_pause(left)

        self.listening = True
        try:
            await wait_until(
                lambda: self.hinted or self.received is not None or interrupted(),
                within=min(pause, left) if polls else left,
                summary=f"step {self.pending.step_no} is pending",
            )
        finally:
            self.listening = False
            self.hinted = False
        self.overdue = workflow.now() >= self.pending.deadline

    def _next_pause(self, left: timedelta) -> timedelta:
        """Double the pause between polls, up to its limit, and stretch it further if the history is long."""
        self._longest_pause = max(self._longest_pause, left / _POLLS_PER_WAIT)
        first = self.pending.poll_after.total_seconds()
        pause = Backoff(first, max(first, self._longest_pause.total_seconds())).after_retries(self._polls)
        self._polls += 1

        growth = _history_growth(events=_WAIT_EVENTS, size=_WAIT_BYTES)
        return pause * 10 ** min(growth, 3)


@dataclass
class UndoRetrySchedule:
    """Schedules the retries of one undo for which no caller waits any more, with backoff.

    The pauses are timers of the workflow, not Temporal's retries. So a report has the latest error, and an operator's
    decision need not cancel an activity.

    Attributes:
        limit: For how long the undo is retried.
        began: When the retries began.
        attempts: How many attempts have begun since then.
        retry_after: The pause that the provider has asked for in its latest error, if any.
    """

    limit: timedelta
    began: datetime = field(default_factory=workflow.now)
    attempts: int = 0
    retry_after: timedelta | None = None

    @property
    def is_over(self) -> bool:
        """Whether the time for further attempts has passed."""
        return workflow.now() - self.began >= self.limit

    def record_retry_after(self, pause: timedelta | None) -> None:
        """Keep the pause that the provider's latest error asks for."""
        self.retry_after = pause

    async def next_attempt(self) -> int:
        """Wait until the next attempt is due, and return its number. The first attempt is due at once."""
        if self.attempts:
            await workflow.sleep(self._next_pause())
        self.attempts += 1
        return self.attempts

    def _next_pause(self) -> timedelta:
        """Half of the time so far, so that a short outage ends soon and a long one needs few attempts."""
        elapsed = workflow.now() - self.began
        pause = _RETRY_BACKOFF.after_waiting(elapsed)
        pause *= 2 ** _history_growth(events=_RETRY_EVENTS, size=_RETRY_BYTES)
        if self.retry_after:
            pause = max(pause, self.retry_after)

        time_left = self.limit - elapsed
        return max(_SHORTEST_RETRY_PAUSE, min(pause, time_left))


def _history_growth(*, events: int, size: int) -> int:
    """How many times the workflow's history has grown by this many events, or by this many bytes."""
    info = workflow.info()
    return max(info.get_current_history_length() // events, info.get_current_history_size() // size)
