"""When a pending call or undo is checked next. Between checks, its workflow has only a timer."""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from temporalio import workflow

from countermand.saga.model.pending import Delivery
from countermand.saga.model.reports import PendingStep

_CHECKS = 60
"""The longest pause is this part of the wait. A check adds 11 events, so no wait adds 1,000 to its history."""

_EVENTS, _BYTES = 5_000, 5_000_000
"""Pauses grow tenfold whenever the history has grown by this much, which leaves it room for the undos."""


@dataclass
class Wait:
    """A step's wait for its provider.

    Attributes:
        listening: No check is under way, so that a completion can't contradict its answer.
        hinted: The next check is due now.
        overdue: The latest check began after the deadline.
    """

    pending: PendingStep
    listening: bool = False
    hinted: bool = False
    overdue: bool = False
    delivery: Delivery | None = None
    _pause: timedelta = timedelta()
    _longest_pause: timedelta = timedelta()

    async def until_due(self, *, polls: bool = True, interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait for the next check, the deadline, a hint or a completion."""
        info, left = workflow.info(), self.pending.deadline - workflow.now()
        self._longest_pause = max(self._longest_pause, left / _CHECKS)
        self._pause = max(self.pending.poll_after, min(2 * self._pause, self._longest_pause))
        growth = max(info.get_current_history_length() // _EVENTS, info.get_current_history_size() // _BYTES)
        self.listening = True
        try:
            if left > timedelta():
                with suppress(TimeoutError):
                    await workflow.wait_condition(
                        lambda: self.hinted or self.delivery is not None or interrupted(),
                        timeout=min(self._pause * 10 ** min(growth, 3), left) if polls else left,
                        timeout_summary=f"step {self.pending.step_no} is pending",
                    )
        finally:
            self.listening = self.hinted = False
        self.overdue = workflow.now() >= self.pending.deadline
