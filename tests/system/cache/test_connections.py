"""Every URL form against a real server: TLS and ACL, Sentinel, Cluster, a Unix socket."""

from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import ExitStack
from pathlib import Path
from typing import cast

import pytest
from redis.asyncio import Redis

from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import FeedEvent
from countermand.testing.servers import until
from tests.support.contexts import context
from tests.support.servers.certificates import write_certificate
from tests.support.servers.redis_servers import (
    HOST,
    PATIENT,
    RedisServer,
    free_cluster_port,
    free_port,
    redis_program,
    valkey_program,
)

ACL = (
    "on >pass:w@rd resetkeys ~cm:* -@all +evalsha +script|load +ping +strlen +get +getrange +set +pexpire +unlink "
    "+xadd +xread +time"
)
"""The permissions that docs/concepts/context-cache.md requires."""


async def check_cache_and_feed(connection: RedisConnection, session: str = "s1") -> None:
    base = context(session=session)
    assert connection.status.last_error is None
    assert await ContextCache(connection).put(base.ref, base)
    reader = ContextCache(connection)
    assert await reader.get(base.ref) == base
    feed = SessionFeed(connection)
    id_ = await feed.append(session, "step", {"n": 1})
    event = FeedEvent(id=id_ or "", kind="step", data={"n": 1})
    assert await feed.read(session) == (event,)
    tail = feed.tail(session)
    assert await anext(tail) == event
    await tail.aclose()


@pytest.fixture(params=[redis_program, valkey_program])
def program(request: pytest.FixtureRequest) -> str:
    """The oldest Redis and the newest Valkey."""
    find = cast("Callable[[], str]", request.param)
    return find()


@pytest.fixture
def redis(program: str, tmp_path: Path) -> Generator[RedisServer]:
    with RedisServer(program, tmp_path) as server:
        yield server


async def test_the_oldest_and_the_newest_server_work(redis: RedisServer) -> None:
    async with RedisConnection(redis.url, PATIENT) as connection:
        await check_cache_and_feed(connection)


async def test_a_unix_socket_works(tmp_path: Path) -> None:
    socket = tmp_path / "redis.sock"
    with RedisServer(valkey_program(), tmp_path, ["--unixsocket", str(socket)]):
        async with RedisConnection(f"unix://{socket}", PATIENT) as connection:
            await check_cache_and_feed(connection)


@pytest.fixture
def secured(tmp_path: Path) -> Generator[tuple[int, Path]]:
    """A TLS-only port with one enabled user, and its certificate."""
    certificate, key = write_certificate(tmp_path)
    port = free_port()
    options = [
        *("--port", "0", "--tls-port", str(port), "--tls-auth-clients", "no"),
        *("--tls-cert-file", str(certificate), "--tls-key-file", str(key)),
        *("--user", "default", "off", "--user", "worker", *ACL.split()),
    ]
    with RedisServer(redis_program(), tmp_path, options):
        yield port, certificate


@pytest.mark.gate
async def test_the_cache_works_over_tls_with_least_privileges(secured: tuple[int, Path]) -> None:
    port, certificate = secured
    url = f"rediss://worker:pass%3Aw%40rd@{HOST}:{port}/0?ssl_ca_certs={certificate}"
    async with RedisConnection(url, PATIENT) as connection:
        await check_cache_and_feed(connection)
        with pytest.raises(Exception, match="no permissions"):
            await connection.redis.flushall()


async def test_a_wrong_password_is_a_miss_and_appears_in_the_status(secured: tuple[int, Path]) -> None:
    port, certificate = secured
    url = f"rediss://worker:wrong@{HOST}:{port}/0?ssl_ca_certs={certificate}"
    async with RedisConnection(url, PATIENT) as connection:
        assert await ContextCache(connection).get(context().ref) is None
        assert connection.status.circuit == "open"
        assert connection.status.last_error == (
            "AuthenticationError: invalid username-password pair or user is disabled."
        )


async def test_an_untrusted_certificate_is_rejected(secured: tuple[int, Path]) -> None:
    port, _ = secured
    async with RedisConnection(f"rediss://worker:pass%3Aw%40rd@{HOST}:{port}", PATIENT) as connection:
        assert connection.status.circuit == "open"
        assert "certificate verify failed" in (connection.status.last_error or "")


async def test_sentinel_resolves_the_master(program: str, redis: RedisServer, tmp_path: Path) -> None:
    config = tmp_path / "sentinel.conf"
    config.write_text(f"sentinel monitor orders {HOST} {redis.port} 1\n")
    options = ["--sentinel"]
    with RedisServer(program, tmp_path, options, config=config) as sentinel:
        hosts = f"{HOST}:{free_port()},{HOST}:{sentinel.port}"
        async with RedisConnection(f"redis+sentinel://{hosts}/orders/3", PATIENT) as connection:
            await check_cache_and_feed(connection)
    async with Redis(port=redis.port, db=3) as third:
        assert await third.exists("cm:{default/s1}:ctx") == 1


SLOTS = (range(5461), range(5461, 10923), range(10923, 16384))


@pytest.fixture
async def cluster(program: str, tmp_path: Path) -> AsyncGenerator[list[RedisServer]]:
    with ExitStack() as stack:
        nodes: list[RedisServer] = []
        for number, slots in enumerate(SLOTS):
            folder = tmp_path / str(number)
            folder.mkdir()
            port = free_cluster_port()
            node = stack.enter_context(RedisServer(program, folder, ["--cluster-enabled", "yes"], port=port))
            async with Redis(port=port) as client:
                await client.execute_command("CLUSTER ADDSLOTS", *slots)
                await client.execute_command("CLUSTER SET-CONFIG-EPOCH", number + 1)
                for other in nodes:
                    await client.execute_command("CLUSTER MEET", HOST, other.port)
            nodes.append(node)
        for node in nodes:
            async with Redis(port=node.port) as client:

                async def joined(client: Redis = client) -> bool:
                    info = cast("dict[str, str]", await client.execute_command("CLUSTER INFO"))
                    return (info["cluster_state"], info["cluster_known_nodes"]) == ("ok", "3")

                await until(joined)
        yield nodes


async def test_a_cluster_of_three_keeps_each_session_on_one_node(cluster: list[RedisServer]) -> None:
    url = "redis+cluster://" + ",".join(f"{HOST}:{node.port}" for node in cluster)
    async with RedisConnection(url, PATIENT) as connection:
        for number in range(12):
            await check_cache_and_feed(connection, f"s{number}")
    held: list[int] = []
    for node in cluster:
        async with Redis(port=node.port) as client:
            held.append(await client.dbsize())
    assert sum(held) == 24
    assert all(count > 0 and count % 2 == 0 for count in held)


async def test_a_cluster_that_is_gone_is_a_miss(cluster: list[RedisServer]) -> None:
    url = "redis+cluster://" + ",".join(f"{HOST}:{node.port}" for node in cluster)
    async with RedisConnection(url, PATIENT) as connection:
        for node in cluster:
            node.kill()

        assert await ContextCache(connection).latest("s1") is None
        assert not await connection.open()
    async with RedisConnection(url, PATIENT) as later:
        assert "cannot be connected" in (later.status.last_error or "")


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("http://localhost", r"^redis_url: unknown scheme 'http': use one of redis, rediss, "),
        ("localhost:6379", r"^redis_url: unknown scheme 'localhost': use one of "),
        ("redis+sentinel://localhost:26379", r"^redis_url: the Sentinel service is missing: "),
        ("redis+cluster://localhost/3", r"^redis_url: a cluster only has database 0, not '/3'$"),
        ("redis+cluster://a:1,,b:2", r"^redis_url: a host is empty: "),
        ("redis://localhost:port", r"^redis_url: Port could not be cast"),
        ("redis+cluster://localhost:1,localhost:port", r"^redis_url: Port could not be cast"),
        ("redis://[::1", r"^redis_url: Invalid IPv6 URL"),
        ("redis://localhost?sockettimeout=3", r"^redis_url: .*unexpected keyword argument 'sockettimeout'"),
        ("redis://localhost?socket_timeout=soon", r"^redis_url: Invalid value for 'socket_timeout'"),
    ],
)
def test_an_invalid_url_is_a_one_line_error(url: str, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        RedisConnection(url)


@pytest.mark.parametrize("url", ["http://u:secret@h", "redis+sentinel://u:secret@h", "redis+cluster://u:secret@h:x"])
def test_the_error_does_not_contain_the_password(url: str) -> None:
    with pytest.raises(ValueError, match="redis_url") as caught:
        RedisConnection(url)
    assert "secret" not in str(caught.value)
