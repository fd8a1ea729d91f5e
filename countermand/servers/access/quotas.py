"""How much each user may ask of one server process."""

import math
import time
from collections import Counter
from collections.abc import Generator
from contextlib import contextmanager

from cachetools import TTLCache

from countermand.saga.model.types import Principal
from countermand.servers.access.users import Denied, User

MESSAGE_COST = 20
"""A message calls a model, and counts as this many requests."""

_STREAM_COST = 30
"""An open stream of events reads its topics about as often as this many requests a minute."""


class TooManyRequests(Denied):
    """The user's quota is used up; ``retry_after`` is in seconds."""

    status = 429

    def __init__(self, what: str, retry_after: int) -> None:
        super().__init__(f"too many {what}: try again in {retry_after} s")
        self.retry_after = retry_after


class Quotas:
    """A token bucket for each user, which holds the requests of one minute."""

    def __init__(self, per_minute: int) -> None:
        self._per_minute = per_minute
        # After a minute, a bucket is as full as a new one.
        self._buckets = TTLCache[Principal, tuple[float, float]](maxsize=100_000, ttl=60)
        self._streams = Counter[Principal]()

    def spend(self, user: User, requests: int = 1) -> None:
        """Count requests. Raises ``TooManyRequests``."""
        now, per_second = time.monotonic(), self._per_minute / 60
        left, counted = self._buckets.get(user.principal, (self._per_minute, now))
        left = min(self._per_minute, left + (now - counted) * per_second) - requests
        if left < 0:
            raise TooManyRequests("requests", math.ceil(-left / per_second))
        self._buckets[user.principal] = left, now

    @contextmanager
    def stream(self, user: User) -> Generator[None]:
        """Count a stream while it is open. Raises ``TooManyRequests``."""
        if self._streams[user.principal] * _STREAM_COST >= self._per_minute:
            raise TooManyRequests("open pages", 10)
        self._streams[user.principal] += 1
        try:
            yield
        finally:
            self._streams -= Counter([user.principal])
