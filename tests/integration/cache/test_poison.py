"""Invalid values in Redis: each is a miss, and a valid value replaces it."""

import pickle

import pytest
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation
from tests.support.contexts import KEY, context

GOOD = context()
MIB = 2**20


def stored(plain: bytes, *, version: int = 1, tenant: str = "default", session: str = "s1", kind: str = "ctx") -> bytes:
    return b"%d\n%s" % (version, EnvelopeCodec().seal(plain, StorageLocation(tenant, kind, (session, version))))


POISON = {
    "a changed byte": stored(GOOD.canonical)[:-20] + bytes(20),
    "a wrong model": stored(b'{"messages":"all of them"}'),
    "not JSON": stored(b"\xff\xfe"),
    "JSON nested too deep": stored(b"[" * 100_000 + b"]" * 100_000),
    "another schema version": stored(GOOD.canonical.replace(b'"schema_version":1', b'"schema_version":2')),
    "another tenant's context": stored(context(tenant="other").canonical, tenant="other"),
    "another session's context": stored(context(session="s2").canonical, session="s2"),
    "another kind of value": stored(GOOD.canonical, kind="facts"),
    "a version that its context does not have": b"9000000000000000" + stored(GOOD.canonical)[1:],
    "a version with too many digits": b"1" * 5000 + b"\nj",
    "pickle bytes": pickle.dumps({"messages": []}),
    "no version": stored(GOOD.canonical)[2:],
    "a version in other digits": "\N{ARABIC-INDIC DIGIT ONE}\n".encode() + stored(GOOD.canonical)[2:],
    "no envelope": b"1\n" + GOOD.canonical,
    "a cut-off envelope": stored(GOOD.canonical)[:-5],
    "a compression bomb": stored(b" " * (16 * MIB)),
    "only a version": b"1\n",
}


async def test_the_poison_is_made_from_values_that_are_read(cache: ContextCache, raw: Redis) -> None:
    await raw.set(KEY, stored(GOOD.canonical))
    assert await cache.get(GOOD.ref) == GOOD


@pytest.mark.parametrize("value", POISON.values(), ids=POISON.keys())
async def test_a_poisoned_value_is_a_miss_and_can_be_replaced(
    cache: ContextCache, other_worker: ContextCache, raw: Redis, value: bytes
) -> None:
    await raw.set(KEY, value)
    assert await cache.get(GOOD.ref) is None
    assert await cache.put(GOOD.ref, GOOD)
    assert await other_worker.get(GOOD.ref) == GOOD


@pytest.mark.parametrize("value", POISON.values(), ids=POISON.keys())
async def test_latest_ignores_a_poisoned_value(cache: ContextCache, raw: Redis, value: bytes) -> None:
    await raw.set(KEY, value)
    assert await cache.latest("s1") is None


async def test_an_oversized_value_is_removed_without_being_transferred(cache: ContextCache, raw: Redis) -> None:
    await raw.setrange(KEY, 100 * MIB, b"x")
    before = (await raw.info("stats"))["total_net_output_bytes"]
    assert await cache.get(GOOD.ref) is None
    assert (await raw.info("stats"))["total_net_output_bytes"] - before < MIB
    assert await raw.exists(KEY) == 0


async def test_a_key_of_another_type_is_a_miss_and_can_be_replaced(cache: ContextCache, raw: Redis) -> None:
    await raw.rpush(KEY, "a", "b")
    assert await cache.get(GOOD.ref) is None
    assert await cache.put(GOOD.ref, GOOD)


async def test_a_put_replaces_a_key_of_another_type(
    cache: ContextCache, other_worker: ContextCache, raw: Redis
) -> None:
    await raw.rpush(KEY, "a", "b")
    assert await cache.put(GOOD.ref, GOOD)
    assert await other_worker.get(GOOD.ref) == GOOD


async def test_a_value_over_the_readers_size_limit_is_a_miss(connection: RedisConnection) -> None:
    large = context(text="x" * 3000)
    await ContextCache(connection).put(large.ref, large)
    small = ContextCache(connection, envelope=EnvelopeCodec(max_bytes=2000))
    assert await small.get(large.ref) is None
