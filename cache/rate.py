"""A rate that all processes share through Redis. Without Redis, each process keeps to it alone."""

import asyncio
import time
from contextlib import suppress
from typing import cast

from countermand.cache.connection import Connection, RedisUnavailable

_RESERVE = """
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local wait = math.max(0, (tonumber(redis.call('GET', KEYS[1])) or 0) - now)
redis.call('SET', KEYS[1], string.format('%.0f', now + wait + ARGV[1]), 'PX', math.ceil((wait + ARGV[1]) / 1000))
return wait
"""
"""Takes the next free moment by the server's clock, and returns the microseconds until then."""


class SharedRate:
    """Spaces events evenly, ``per_second`` of them in each lane."""

    def __init__(self, redis: Connection, name: str, per_second: float) -> None:
        self._redis, self._name, self._interval = redis, name, 1 / per_second
        self._free_at: dict[str, float] = {}

    async def wait(self, lane: str) -> None:
        """Wait for a turn."""
        turn = max(time.monotonic(), self._free_at.get(lane, 0))
        self._free_at[lane] = turn + self._interval
        with suppress(RedisUnavailable):
            key, micros = f"cm:rate:{self._name}:{lane}", max(1, round(self._interval * 1e6))
            wait = cast("int", await self._redis.script(_RESERVE, key, [micros]))
            turn = max(turn, time.monotonic() + wait / 1e6)
        await asyncio.sleep(turn - time.monotonic())
