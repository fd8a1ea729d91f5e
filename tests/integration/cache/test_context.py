import pytest
from cryptography.fernet import Fernet
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.saga.storage.envelope import EnvelopeCodec
from tests.support.contexts import KEY, context


async def test_a_context_stored_by_one_worker_is_read_by_another(
    cache: ContextCache, other_worker: ContextCache
) -> None:
    base = context()
    assert await cache.put(base.ref, base)
    assert await other_worker.get(base.ref) == base


async def test_the_second_get_comes_from_the_near_cache(
    cache: ContextCache, other_worker: ContextCache, raw: Redis
) -> None:
    base = context()
    await cache.put(base.ref, base)
    await other_worker.get(base.ref)
    await raw.flushall()
    assert await other_worker.get(base.ref) == base


async def test_a_caller_cannot_modify_the_near_cache(cache: ContextCache) -> None:
    base = context()
    await cache.put(base.ref, base)
    first = await cache.get(base.ref)
    assert first
    first.messages[0]["content"] = "modified"
    assert await cache.get(base.ref) == context()


async def test_a_near_value_does_not_match_another_sessions_ref(cache: ContextCache) -> None:
    base = context()
    await cache.put(base.ref, base)
    assert await cache.get(base.ref.model_copy(update={"session": "s2"})) is None


async def test_the_near_cache_evicts_the_least_recently_used_context(connection: RedisConnection, raw: Redis) -> None:
    old, used, new = (context(version) for version in (1, 2, 3))
    small = ContextCache(connection, near_bytes=2 * len(old.canonical))
    await small.put(old.ref, old)
    await small.put(used.ref, used)
    await small.get(used.ref)
    await small.put(new.ref, new)
    await raw.flushall()
    assert await small.get(old.ref) is None
    assert await small.get(used.ref) == used
    assert await small.get(new.ref) == new


@pytest.mark.smoke
async def test_alternating_workers_see_each_others_turns(cache: ContextCache, other_worker: ContextCache) -> None:
    workers = [cache, other_worker]
    for version in range(1, 11):
        turn = context(version)
        await workers[version % 2].put(turn.ref, turn)
        assert await workers[(version + 1) % 2].get(turn.ref) == turn


async def test_an_absent_context_is_a_miss(cache: ContextCache) -> None:
    assert await cache.get(context().ref) is None


async def test_another_version_is_a_miss(cache: ContextCache, other_worker: ContextCache) -> None:
    newer = context(2)
    await cache.put(newer.ref, newer)
    assert await other_worker.get(context(1).ref) is None
    assert await other_worker.get(context(3).ref) is None


async def test_an_older_version_does_not_replace_a_newer(cache: ContextCache, other_worker: ContextCache) -> None:
    newer, older = context(10), context(9)
    await cache.put(newer.ref, newer)
    assert not await other_worker.put(older.ref, older)
    assert await cache.latest("s1") == newer


async def test_at_an_equal_version_the_digest_of_the_ref_wins(
    cache: ContextCache, other_worker: ContextCache, connection: RedisConnection
) -> None:
    accepted, zombie = context(5, text="accepted"), context(5, text="from a late attempt")
    await cache.put(accepted.ref, accepted)
    await other_worker.put(zombie.ref, zombie)

    third = ContextCache(connection)
    assert await third.get(accepted.ref) is None
    assert await third.put(accepted.ref, accepted)
    assert await ContextCache(connection).get(accepted.ref) == accepted


async def test_no_stale_write_replaces_a_newer_context(
    cache: ContextCache, other_worker: ContextCache, full: bool
) -> None:
    rounds = 100 if full else 3
    first = context(100)
    await cache.put(first.ref, first)
    stale = [context(version) for version in range(100)]
    for version in range(101, 101 + rounds):
        fresh = context(version)
        assert await cache.put(fresh.ref, fresh)
        for old in stale:
            assert not await other_worker.put(old.ref, old)
        assert await cache.latest("s1") == fresh


async def test_a_ref_that_does_not_match_its_context_is_refused(cache: ContextCache) -> None:
    with pytest.raises(ValueError, match=r"^ref: .* does not match the context"):
        await cache.put(context(2).ref, context(1))


async def test_another_tenants_context_is_neither_stored_nor_found(
    cache: ContextCache, connection: RedisConnection
) -> None:
    other = ContextCache(connection, tenant="other")
    theirs = context(tenant="other")
    await other.put(theirs.ref, theirs)
    with pytest.raises(ValueError, match=r"^context: tenant 'other' "):
        await cache.put(theirs.ref, theirs)
    assert await cache.get(theirs.ref) is None
    assert await cache.latest("s1") is None


async def test_reading_restarts_the_ttl(cache: ContextCache, other_worker: ContextCache, raw: Redis) -> None:
    base = context()
    await cache.put(base.ref, base)
    assert await raw.pttl(KEY) > 3_500_000
    await raw.pexpire(KEY, 60_000)
    await other_worker.get(base.ref)
    assert await raw.pttl(KEY) > 3_500_000


async def test_a_large_context_is_compressed(cache: ContextCache, other_worker: ContextCache, raw: Redis) -> None:
    large = context(text="a long talk " * 10_000)
    await cache.put(large.ref, large)
    assert await raw.strlen(KEY) < len(large.canonical) / 10
    assert await other_worker.get(large.ref) == large


async def test_a_context_over_the_limit_is_not_sent(connection: RedisConnection, raw: Redis) -> None:
    cache = ContextCache(connection, envelope=EnvelopeCodec(max_bytes=1000))
    large = context(text="x" * 1000)
    assert not await cache.put(large.ref, large)
    assert await raw.dbsize() == 0


async def test_a_context_exactly_at_the_size_limit_is_stored(connection: RedisConnection) -> None:
    base = context(text="x" * 1000)
    envelope = EnvelopeCodec(max_bytes=len(base.canonical))
    assert await ContextCache(connection, envelope=envelope).put(base.ref, base)
    assert await ContextCache(connection, envelope=envelope).get(base.ref) == base


@pytest.mark.parametrize("text", ["a secret", "a secret " * 10_000], ids=["small", "compressed"])
async def test_with_a_cipher_nothing_is_stored_in_plain_text(
    connection: RedisConnection, raw: Redis, text: str
) -> None:
    envelope = EnvelopeCodec(cipher=Fernet(Fernet.generate_key()))
    base = context(text=text)
    await ContextCache(connection, envelope=envelope).put(base.ref, base)
    stored = await raw.get(KEY)
    assert isinstance(stored, bytes)
    assert b"secret" not in stored
    assert bytes.fromhex(base.digest) not in stored
    assert await ContextCache(connection, envelope=envelope).get(base.ref) == base


async def test_a_value_encrypted_with_another_key_is_a_miss(connection: RedisConnection) -> None:
    base = context()
    await ContextCache(connection, envelope=EnvelopeCodec(cipher=Fernet(Fernet.generate_key()))).put(base.ref, base)
    other = ContextCache(connection, envelope=EnvelopeCodec(cipher=Fernet(Fernet.generate_key())))
    assert await other.get(base.ref) is None
