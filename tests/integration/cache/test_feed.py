import asyncio
import os
from collections.abc import AsyncGenerator

import pytest
from cryptography.fernet import Fernet
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import FeedDisconnected, FeedEvent
from countermand.saga.storage.envelope import EnvelopeCodec
from countermand.testing.servers import until
from tests.support.servers.redis_servers import PATIENT, RedisServer

KEY = "cm:{default/s1}:feed"


async def take(count: int, tail: AsyncGenerator[FeedEvent | FeedDisconnected]) -> list[FeedEvent | FeedDisconnected]:
    taken = [await anext(tail) for _ in range(count)]
    await tail.aclose()
    return taken


async def read(feed: SessionFeed, after: str = "0") -> list[object]:
    events = await feed.read("s1", after)
    assert not isinstance(events, FeedDisconnected)
    return [event.data["n"] for event in events]


async def test_events_are_read_in_order_and_after_an_id(feed: SessionFeed) -> None:
    ids = [await feed.append("s1", "step", {"n": n}) for n in range(5)]
    assert await read(feed) == [0, 1, 2, 3, 4]
    assert await read(feed, ids[2] or "") == [3, 4]
    assert await feed.read("s1", after="0", count=1) == (FeedEvent(id=ids[0] or "", kind="step", data={"n": 0}),)


async def test_an_empty_feed_has_no_events(feed: SessionFeed) -> None:
    assert await feed.read("s1") == ()


async def test_many_waiting_readers_all_get_an_event(
    feed: SessionFeed, connection: RedisConnection, raw: Redis
) -> None:
    readers = asyncio.gather(*(take(1, feed.tail("s1")) for _ in range(150)))

    async def all_wait() -> bool:
        return (await raw.info("clients"))["connected_clients"] >= 150 or bool(connection.status.opened)

    await until(all_wait)
    await feed.append("s1", "step", {"n": 0})

    assert {type(event) for (event,) in await readers} == {FeedEvent}


async def test_a_tail_returns_existing_and_new_events(feed: SessionFeed) -> None:
    await feed.append("s1", "step", {"n": 0})
    reader = asyncio.create_task(take(3, feed.tail("s1")))
    await feed.append("s1", "step", {"n": 1})
    await feed.append("s1", "step", {"n": 2})
    assert [event.data["n"] for event in await reader if isinstance(event, FeedEvent)] == [0, 1, 2]


async def test_a_tail_waits_longer_than_one_block_for_an_event(feed: SessionFeed) -> None:
    reader = asyncio.create_task(take(1, feed.tail("s1")))
    done, _ = await asyncio.wait({reader}, timeout=0.7)
    assert not done
    await feed.append("s1", "step", {"n": 0})
    assert [type(item) for item in await reader] == [FeedEvent]


async def test_a_tail_resumes_after_the_last_id_it_saw(feed: SessionFeed) -> None:
    for n in range(4):
        await feed.append("s1", "step", {"n": n})
    first, second = await take(2, feed.tail("s1"))
    assert isinstance(first, FeedEvent)
    assert isinstance(second, FeedEvent)
    rest = await take(2, feed.tail("s1", after=second.id))
    assert [event.data["n"] for event in rest if isinstance(event, FeedEvent)] == [2, 3]


async def test_a_feed_is_trimmed(connection: RedisConnection, raw: Redis) -> None:
    feed = SessionFeed(connection, max_events=100)
    for n in range(500):
        await feed.append("s1", "token", {"n": n})
    assert 100 <= await raw.xlen(KEY) <= 300
    assert (await read(feed))[0] not in range(200)


async def test_a_feed_expires_after_its_last_event(connection: RedisConnection, raw: Redis) -> None:
    await SessionFeed(connection, ttl=60).append("s1", "step", {})
    assert 0 < await raw.pttl(KEY) <= 60_000


async def test_when_redis_dies_a_tail_ends_with_the_id_to_resume_from(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT) as connection:
        feed = SessionFeed(connection)
        id_ = await feed.append("s1", "step", {"n": 0})
        tail = feed.tail("s1")
        await anext(tail)
        valkey.kill()
        assert [item async for item in tail] == [FeedDisconnected(after=id_ or "")]


async def test_a_tail_ends_when_redis_hangs(valkey: RedisServer) -> None:
    async with RedisConnection(valkey.url, PATIENT.model_copy(update={"connect_timeout": 3})) as connection:
        tail = SessionFeed(connection).tail("s1")
        valkey.hang()
        assert [item async for item in tail] == [FeedDisconnected(after="0")]


async def test_without_redis_a_tail_ends_at_once(valkey: RedisServer) -> None:
    valkey.kill()
    async with RedisConnection(valkey.url) as connection:
        assert [item async for item in SessionFeed(connection).tail("s1", "5-1")] == [FeedDisconnected(after="5-1")]


async def test_undecodable_entries_are_skipped(feed: SessionFeed, raw: Redis) -> None:
    await feed.append("s1", "step", {"n": 0})
    await raw.xadd(KEY, {"e": b"\x80\x04pickle"})
    await raw.xadd(KEY, {"other": b"field"})
    await raw.xadd(KEY, {"e": b'j{"kind":"step"}'})
    await feed.append("s1", "step", {"n": 1})
    assert await read(feed) == [0, 1]
    taken = await take(2, feed.tail("s1"))
    assert [event.data["n"] for event in taken if isinstance(event, FeedEvent)] == [0, 1]


async def test_a_key_of_another_type_is_replaced(feed: SessionFeed, raw: Redis) -> None:
    await raw.set(KEY, "poison")
    assert await feed.read("s1") == FeedDisconnected(after="0")
    assert await feed.append("s1", "step", {"n": 0})
    assert await read(feed) == [0]


async def test_an_event_over_the_limit_is_not_sent(feed: SessionFeed, raw: Redis) -> None:
    assert await feed.append("s1", "step", {"text": os.urandom(2**18).hex()}) is None
    assert await raw.exists(KEY) == 0


async def test_with_a_cipher_no_event_is_stored_in_plain_text(connection: RedisConnection, raw: Redis) -> None:
    feed = SessionFeed(connection, envelope=EnvelopeCodec(cipher=Fernet(Fernet.generate_key())))
    await feed.append("s1", "step", {"n": "secret"})
    assert "secret" not in str(await raw.xrange(KEY))
    assert await read(feed) == ["secret"]


async def test_feeds_of_two_tenants_are_separate(connection: RedisConnection, feed: SessionFeed) -> None:
    await SessionFeed(connection, tenant="other").append("s1", "step", {"n": 0})
    assert await feed.read("s1") == ()


@pytest.mark.parametrize("after", ["", "abc", "1-2-3", "-1", "$", "1-\n"])
async def test_an_invalid_event_id_is_refused(feed: SessionFeed, after: str) -> None:
    with pytest.raises(ValueError, match=r"^after: "):
        await feed.read("s1", after)
