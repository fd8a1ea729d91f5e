"""A Valkey server shared by a worker's tests and flushed before each, and a separate one that a test may break."""

from collections.abc import AsyncGenerator, Generator
from pathlib import Path

import pytest
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program


@pytest.fixture(scope="package")
def shared_valkey(tmp_path_factory: pytest.TempPathFactory) -> Generator[RedisServer]:
    with RedisServer(valkey_program(), tmp_path_factory.mktemp("valkey")) as server:
        yield server


@pytest.fixture
async def raw(shared_valkey: RedisServer) -> AsyncGenerator[Redis]:
    """Direct access to the flushed server, bypassing the cache."""
    async with Redis(host="127.0.0.1", port=shared_valkey.port) as client:
        await client.flushall()
        yield client


@pytest.fixture
async def connection(shared_valkey: RedisServer, raw: Redis) -> AsyncGenerator[RedisConnection]:
    del raw
    async with RedisConnection(shared_valkey.url, PATIENT) as connection:
        yield connection


@pytest.fixture
def cache(connection: RedisConnection) -> ContextCache:
    return ContextCache(connection)


@pytest.fixture
def other_worker(connection: RedisConnection) -> ContextCache:
    """The same cache in another worker, with a separate near cache."""
    return ContextCache(connection)


@pytest.fixture
def feed(connection: RedisConnection) -> SessionFeed:
    return SessionFeed(connection)


@pytest.fixture
def valkey(tmp_path: Path) -> Generator[RedisServer]:
    """A separate server for the test to hang and kill."""
    with RedisServer(valkey_program(), tmp_path) as server:
        yield server
