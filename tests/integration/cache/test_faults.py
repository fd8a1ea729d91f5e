"""A flushed, hung, killed or restarted Redis costs time and no data."""

import asyncio
import time

import pytest
from redis.asyncio import Redis

from countermand.cache.connection import ConnectionOptions, RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import ContextRef, FeedDisconnected
from countermand.testing.servers import until
from tests.support.contexts import KEY, context
from tests.support.servers.redis_servers import PATIENT, RedisServer

GOOD = context()

SLOW = ConnectionOptions(budget=0.5)
"""A budget that is long compared with what a busy machine adds to it."""


async def turn(cache: ContextCache, feed: SessionFeed, ref: ContextRef) -> None:
    """The Redis operations of one turn: read the base, store the new context, append an event."""
    await cache.get(ref)
    await cache.put(ref, GOOD)
    await feed.append("s1", "token", {"text": "hi"})


async def test_a_flushed_redis_is_refilled(cache: ContextCache, other_worker: ContextCache, raw: Redis) -> None:
    await cache.put(GOOD.ref, GOOD)
    await raw.flushall()
    await raw.script_flush()
    assert await other_worker.get(GOOD.ref) is None
    assert await other_worker.put(GOOD.ref, GOOD)


async def test_a_hung_redis_delays_all_turns_together_by_two_budgets(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, SLOW) as connection:
        cache, feed = ContextCache(connection, near_bytes=0), SessionFeed(connection)
        valkey.hang()
        start = time.perf_counter()
        for _ in range(20):
            await turn(cache, feed, GOOD.ref)
        took = time.perf_counter() - start
    assert connection.status.opened == 1
    assert took < 10 * SLOW.budget
    # What docs/concepts/context-cache.md promises.
    assert ConnectionOptions().budget * ConnectionOptions().max_failures < 0.05


async def test_many_callers_at_once_do_not_queue_behind_a_hung_redis(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, SLOW) as connection:
        cache = ContextCache(connection)
        valkey.hang()
        start = time.perf_counter()
        found = await asyncio.gather(*(cache.get(GOOD.ref) for _ in range(100)))
        took = time.perf_counter() - start
    assert found == [None] * 100
    # In a queue, each of the 8 connections would spend 12 budgets.
    assert took < 6 * SLOW.budget


async def test_after_a_hang_redis_is_used_again(valkey: RedisServer) -> None:
    options = ConnectionOptions(open_for=0.001)
    async with RedisConnection(valkey.url, options) as connection:
        cache = ContextCache(connection, near_bytes=0)
        valkey.hang()
        while connection.status.circuit == "closed":
            await cache.get(GOOD.ref)
        valkey.resume()
        # A busy machine may exceed the budget of 20 ms: retry.
        await until(connection.open)
        await until(lambda: cache.put(GOOD.ref, GOOD))
        await until(lambda: cache.get(GOOD.ref))


async def test_the_near_cache_serves_while_redis_hangs(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT) as connection:
        cache = ContextCache(connection)
        await cache.put(GOOD.ref, GOOD)
        valkey.hang()
        assert await cache.get(GOOD.ref) == GOOD


@pytest.mark.smoke
async def test_a_killed_redis_is_a_miss_and_a_restarted_one_is_used(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT) as connection:
        cache, feed = ContextCache(connection, near_bytes=0), SessionFeed(connection)
        await cache.put(GOOD.ref, GOOD)
        valkey.kill()

        assert await cache.get(GOOD.ref) is None
        assert not await cache.put(GOOD.ref, GOOD)
        assert await feed.append("s1", "token", {}) is None
        assert await feed.read("s1") == FeedDisconnected(after="0")
        assert connection.status.circuit == "open"

        valkey.start()
        assert await connection.open()
        assert await cache.get(GOOD.ref) is None
        assert await cache.put(GOOD.ref, GOOD)
        assert await cache.get(GOOD.ref) == GOOD


async def test_a_redis_that_starts_later_is_used_once_it_is_up(valkey: RedisServer) -> None:
    valkey.kill()
    async with RedisConnection(valkey.url, ConnectionOptions(budget=10, open_for=0.001)) as connection:
        cache = ContextCache(connection)
        assert connection.status.circuit == "open"
        assert not await cache.put(GOOD.ref, GOOD)
        valkey.start()
        assert await connection.open()
        assert await cache.put(GOOD.ref, GOOD)


async def test_a_redis_without_memory_does_not_open_the_circuit(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT) as connection, Redis(port=valkey.port) as admin:
        cache = ContextCache(connection)
        await admin.config_set("maxmemory", "1")
        assert not await cache.put(GOOD.ref, GOOD)
        assert await SessionFeed(connection).append("s1", "token", {}) is None
        assert connection.status.circuit == "closed"
        assert "maxmemory" in (connection.status.last_error or "")


async def test_a_poisoned_value_that_cannot_be_removed_is_still_a_miss(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT) as connection, Redis(port=valkey.port) as admin:
        cache = ContextCache(connection)
        await admin.set(KEY, b"poison")
        await admin.acl_setuser("default", enabled=True, commands=["-unlink"])
        assert await cache.get(GOOD.ref) is None
