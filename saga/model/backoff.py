"""Exponential backoff, for every poll and retry that Temporal's ``RetryPolicy`` does not schedule.

It reads no clock and draws no random number, so workflows can use it.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import timedelta
from itertools import count

_MOST_RETRIES = 40
"""Pauses stop growing here, before they overflow."""


@dataclass(frozen=True)
class Backoff:
    """Pauses that grow by ``factor``, from ``first`` to ``longest`` seconds."""

    first: float
    longest: float = math.inf
    factor: float = 2

    def after_retries(self, retries: int) -> timedelta:
        """The pause that follows this many earlier pauses."""
        return self._bounded(self.first * self.factor ** min(retries, _MOST_RETRIES))

    def after_waiting(self, waited: timedelta) -> timedelta:
        """The pause by which the whole wait grows by ``factor``, for a caller that knows only when it began."""
        return self._bounded(waited.total_seconds() * (self.factor - 1))

    def seconds(self, total: float = math.inf) -> Iterator[float]:
        """Yield the pauses in seconds, until they add up to ``total``."""
        for retries in count():
            if total <= 0:
                return
            pause = min(self.after_retries(retries).total_seconds(), total)
            total -= pause
            yield pause

    def _bounded(self, seconds: float) -> timedelta:
        return timedelta(seconds=min(max(seconds, self.first), self.longest))
