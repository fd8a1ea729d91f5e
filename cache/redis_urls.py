"""Creates Redis clients from URLs. docs/concepts/context-cache.md documents the forms."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import SplitResult, unquote, urlsplit, urlunsplit

from redis.asyncio import Redis, RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.asyncio.connection import Connection, SSLConnection, parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel
from redis.backoff import NoBackoff

_SCHEMES = (
    "redis", "rediss", "unix", "redis+sentinel", "rediss+sentinel", "redis+cluster", "rediss+cluster",
)  # fmt: skip
_DEFAULT_PORTS = {"sentinel": 26379, "cluster": 6379}


@dataclass(frozen=True)
class RedisClient:
    """A redis-py client, and the function that closes it with everything it uses."""

    redis: Redis | RedisCluster
    close: Callable[[], Awaitable[None]]


def make_client(url: str, *, socket_timeout: float) -> RedisClient:
    """Create the client for a URL. Does not connect yet.

    Args:
        url: The server, with user, password and redis-py's options (``?ssl_ca_certs=…``) if needed.
        socket_timeout: Seconds for a connection attempt or one response.

    Raises:
        ValueError: The URL is invalid. The message names the part and contains no password.
    """
    try:
        return _make(url, socket_timeout)
    except (TypeError, ValueError) as error:
        raise ValueError(f"redis_url: {str(error).removeprefix('AbstractConnection.__init__() ')}") from error


def _make(url: str, socket_timeout: float) -> RedisClient:
    parts = urlsplit(url)
    if parts.scheme not in _SCHEMES:
        raise ValueError(f"unknown scheme {parts.scheme!r}: use one of {', '.join(_SCHEMES)}")
    scheme, _, topology = parts.scheme.partition("+")
    if topology == "sentinel":
        return _sentinel(scheme, parts, socket_timeout)
    if topology == "cluster":
        return _cluster(scheme, parts, socket_timeout)
    redis = Redis(**_options(url, socket_timeout))
    return RedisClient(redis, redis.aclose)


def _sentinel(scheme: str, parts: SplitResult, socket_timeout: float) -> RedisClient:
    service, _, db = parts.path.removeprefix("/").partition("/")
    if not service:
        raise ValueError("the Sentinel service is missing: redis+sentinel://host:26379/SERVICE[/DB]")
    options = _options(_first_host_url(scheme, parts, f"/{db or 0}"), socket_timeout)
    for name in ("host", "port"):
        options.pop(name, None)
    # Sentinels have separate users, if any: don't send them the password of the data nodes.
    sentinel_options = {name: value for name, value in options.items() if name not in {"username", "password", "db"}}
    sentinel = Sentinel(_hosts(parts, "sentinel"), sentinel_kwargs=sentinel_options)
    redis = sentinel.master_for(unquote(service), **options)

    async def close() -> None:
        for client in (redis, *sentinel.sentinels):
            await client.aclose()

    return RedisClient(redis, close)


def _cluster(scheme: str, parts: SplitResult, socket_timeout: float) -> RedisClient:
    if parts.path not in {"", "/", "/0"}:
        raise ValueError(f"a cluster only has database 0, not {parts.path!r}")
    options = _options(_first_host_url(scheme, parts, ""), socket_timeout)
    for name in ("host", "port", "db"):
        options.pop(name, None)
    redis = RedisCluster(startup_nodes=[ClusterNode(host, port) for host, port in _hosts(parts, "cluster")], **options)
    return RedisClient(redis, redis.aclose)


def _options(url: str, socket_timeout: float) -> dict[str, Any]:
    """redis-py's keyword arguments for a URL with one host. `Any`, because redis-py does not type them."""
    parsed: dict[str, Any] = dict(parse_url(url))
    connection_class: type[Connection] = parsed.pop("connection_class", Connection)
    # redis-py rejects a misspelt option only when it connects, which would be too late for an error message.
    connection_class(**parsed)
    if "path" in parsed:
        parsed["unix_socket_path"] = parsed.pop("path")
    if connection_class is SSLConnection:
        parsed["ssl"] = True
    return {
        # Every server speaks RESP2, and a new connection needs no HELLO.
        "protocol": 2,
        # The circuit breaker decides about retries.
        "retry": Retry(NoBackoff(), 0),
        "socket_timeout": socket_timeout,
        "socket_connect_timeout": socket_timeout,
    } | parsed


def _first_host_url(scheme: str, parts: SplitResult, path: str) -> str:
    userinfo, at, hosts = parts.netloc.rpartition("@")
    return urlunsplit((scheme, f"{userinfo}{at}{hosts.partition(',')[0]}", path, parts.query, ""))


def _hosts(parts: SplitResult, topology: str) -> list[tuple[str, int]]:
    addresses: list[tuple[str, int]] = []
    for text in parts.netloc.rpartition("@")[2].split(","):
        host = urlsplit(f"//{text}")
        if not host.hostname:
            raise ValueError("a host is empty: separate hosts with one comma, host:port,host:port")
        addresses.append((host.hostname, host.port or _DEFAULT_PORTS[topology]))
    return addresses
