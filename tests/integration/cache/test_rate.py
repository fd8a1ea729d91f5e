import asyncio
import time

from countermand.cache.connection import RedisConnection, RedisRateLimiter


async def test_processes_share_a_rate(connection: RedisConnection) -> None:
    processes, began = [RedisRateLimiter(connection, "stripe", 20) for _ in range(5)], time.monotonic()

    delays = await asyncio.gather(*(rate.reserve() for rate in processes))

    assert 0.19 <= time.monotonic() - began + max(delays).total_seconds() < 5
