from collections.abc import AsyncGenerator

import pytest
from fastmcp import Client
from fastmcp.client.transports import FastMCPTransport
from fastmcp.exceptions import ToolError
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import PutFactRequest, SessionFact, SessionFacts
from countermand.saga.model.types import JsonObject
from tests.support.mcp.sessions import Sessions
from tests.support.servers.redis_servers import RedisServer

KEY = "cm:{default/s1}:facts"

Mcp = Client[FastMCPTransport]


def facts(version: int = 1, *, city: str = "Bonn", tenant: str = "default") -> SessionFacts:
    city_fact = SessionFact(name="city", value=city, version=version)
    return SessionFacts(tenant=tenant, session="s1", version=version, facts=(city_fact,))


@pytest.fixture
def sessions() -> Sessions:
    return Sessions()


@pytest.fixture
async def mcp(sessions: Sessions, cache: ContextCache, feed: SessionFeed) -> AsyncGenerator[Mcp]:
    async with Client(create_server(sessions, cache, feed)) as client:
        yield client


async def call(mcp: Mcp, tool: str, **arguments: object) -> JsonObject:
    result = await mcp.call_tool(tool, {"session": "s1"} | arguments, raise_on_error=False)
    assert result.structured_content
    return result.structured_content


async def test_facts_stored_by_one_worker_are_read_by_another(cache: ContextCache, other_worker: ContextCache) -> None:
    assert await cache.put_facts(facts())
    assert await other_worker.facts("s1") == facts()


async def test_older_facts_do_not_replace_newer(cache: ContextCache, other_worker: ContextCache) -> None:
    await cache.put_facts(facts(2, city="Ulm"))
    assert not await other_worker.put_facts(facts(1))
    assert await other_worker.facts("s1") == facts(2, city="Ulm")


async def test_reading_facts_does_not_extend_their_ttl(cache: ContextCache, raw: Redis) -> None:
    await cache.put_facts(facts())
    await raw.pexpire(KEY, 30_000)
    assert await cache.facts("s1")
    assert 0 < await raw.pttl(KEY) <= 30_000


async def test_the_key_of_facts_has_the_sessions_hash_tag(cache: ContextCache, raw: Redis) -> None:
    await cache.put_facts(facts())
    assert await raw.keys() == [KEY.encode()]


async def test_another_tenants_facts_are_neither_stored_nor_read(
    cache: ContextCache, connection: RedisConnection
) -> None:
    await ContextCache(connection, tenant="other").put_facts(facts(tenant="other"))
    with pytest.raises(ValueError, match=r"^facts: tenant 'other' "):
        await cache.put_facts(facts(tenant="other"))
    assert await cache.facts("s1") is None


async def test_facts_that_were_tampered_with_are_not_read(cache: ContextCache, raw: Redis) -> None:
    await cache.put_facts(facts())
    stored = await raw.get(KEY)
    assert isinstance(stored, bytes)
    await raw.set(KEY, stored[:-20] + bytes(20))
    assert await cache.facts("s1") is None
    assert await raw.exists(KEY) == 0


async def test_mcp_reads_facts_from_the_cache_and_from_the_workflow_when_redis_lost_them(
    mcp: Mcp, sessions: Sessions, raw: Redis
) -> None:
    await call(mcp, "put_fact", name="city", value="Bonn", expected_version=0)
    expected = {"version": 1, "facts": [{"name": "city", "value": "Bonn", "version": 1}]}
    assert await call(mcp, "get_facts") == expected | {"source": "cache"}
    await raw.flushall()
    assert await call(mcp, "get_facts") == expected | {"source": "workflow"}
    sessions.kept.clear()
    assert await call(mcp, "get_facts") == expected | {"source": "cache"}


async def test_after_a_version_conflict_the_current_facts_are_read(mcp: Mcp, sessions: Sessions) -> None:
    await call(mcp, "put_fact", name="city", value="Bonn", expected_version=0)
    await sessions.put_fact("s1", PutFactRequest(name="city", value="Ulm", expected_version=1))
    assert (await call(mcp, "get_facts"))["version"] == 1

    conflict = await call(mcp, "put_fact", name="city", value="Rome", expected_version=1)

    assert conflict == {"current_version": 2}
    assert (await call(mcp, "get_facts"))["facts"] == [{"name": "city", "value": "Ulm", "version": 2}]


async def test_a_refused_fact_returns_the_reason(mcp: Mcp) -> None:
    with pytest.raises(ToolError, match=r"^not accepted$"):
        await mcp.call_tool("put_fact", {"session": "s1", "name": "unwanted", "value": 1, "expected_version": 0})


async def test_without_redis_facts_are_stored_in_and_read_from_the_workflow(
    sessions: Sessions, valkey: RedisServer
) -> None:
    async with RedisConnection(valkey.url) as connection:
        valkey.kill()
        async with Client(create_server(sessions, ContextCache(connection), SessionFeed(connection))) as mcp:
            stored = await call(mcp, "put_fact", name="city", value="Bonn", expected_version=0)
            read = await call(mcp, "get_facts")
    assert stored == {"name": "city", "value": "Bonn", "version": 1}
    assert (read["source"], read["facts"]) == ("workflow", [stored])
