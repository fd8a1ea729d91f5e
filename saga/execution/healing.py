"""When an unavailable undo is tried again in the background.

The pauses are timers of the workflow, not Temporal's retries: so a report has the latest error, and an operator's
decision need not cancel an activity.
"""

from dataclasses import dataclass, field
from datetime import datetime, timedelta

from temporalio import workflow

_SHORTEST_PAUSE, _LONGEST_PAUSE = timedelta(seconds=0.5), timedelta(minutes=5)

_EVENTS, _BYTES = 4_000, 4_000_000
"""Pauses double whenever the history has grown by this much, which keeps it within Temporal's limits."""


@dataclass
class Healing:
    """The attempts at one undo; they end ``limit`` after the first."""

    limit: timedelta
    began: datetime = field(default_factory=workflow.now)
    attempts: int = 0
    retry_after: timedelta | None = None

    @property
    def is_over(self) -> bool:
        """Whether the time for further attempts has passed."""
        return workflow.now() - self.began >= self.limit

    async def next_attempt(self) -> int:
        """Wait until the next attempt is due, and return its number."""
        if self.attempts:
            info, elapsed = workflow.info(), workflow.now() - self.began
            growth = max(info.get_current_history_length() // _EVENTS, info.get_current_history_size() // _BYTES)
            pause = max(min(elapsed / 2, _LONGEST_PAUSE) * 2**growth, self.retry_after or timedelta())
            await workflow.sleep(max(_SHORTEST_PAUSE, min(pause, self.limit - elapsed)))
        self.attempts += 1
        return self.attempts
