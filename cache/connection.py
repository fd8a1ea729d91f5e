"""The connection to Redis: every operation has a time budget, and a circuit breaker skips a failing server.

Redis is only a cache, so a failing Redis must not slow down a turn. The circuit breaker has two states::

    closed ── a refused connection, or ``max_failures`` timeouts in a row ──> open
    open   ── a probe in the background has connected ──────────────────────> closed

While the circuit is open, every operation raises ``RedisUnavailable`` at once, and its caller reads the database.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Literal, Self, cast
from urllib.parse import SplitResult, unquote, urlsplit, urlunsplit

from pydantic import Field
from redis.asyncio import Redis, RedisCluster
from redis.asyncio.cluster import ClusterNode
from redis.asyncio.connection import Connection as PlainConnection
from redis.asyncio.connection import SSLConnection, parse_url
from redis.asyncio.retry import Retry
from redis.asyncio.sentinel import Sentinel
from redis.backoff import NoBackoff
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisClusterException, RedisError, ResponseError

from countermand.saga.model.masked_logs import masking_logger
from countermand.saga.model.types import FrozenModel
from countermand.saga.storage.envelope import Cipher

log = masking_logger(__name__)

REDIS_ERRORS = (RedisError, RedisClusterException, OSError)
"""What a failing Redis raises. The errors of a cluster are no ``RedisError``, and a timeout is an ``OSError``."""

_RESERVE = """
local time = redis.call('TIME')
local now = time[1] * 1000000 + time[2]
local wait = math.max(0, (tonumber(redis.call('GET', KEYS[1])) or 0) - now)
redis.call('SET', KEYS[1], string.format('%.0f', now + wait + ARGV[1]), 'PX', math.ceil((wait + ARGV[1]) / 1000))
return wait
"""
"""A Lua script that reserves the next time slot by the server's clock, and returns the microseconds until it."""

_SCHEMES = (
    "redis", "rediss", "unix", "redis+sentinel", "rediss+sentinel", "redis+cluster", "rediss+cluster",
)  # fmt: skip
_DEFAULT_PORTS = {"sentinel": 26379, "cluster": 6379}


class ConnectionOptions(FrozenModel):
    """Timeouts and circuit breaker of a connection. Times are in seconds.

    A hung Redis delays callers by at most ``budget`` times ``max_failures``, 40 ms by default; then the circuit opens.
    """

    budget: float = Field(default=0.02, gt=0, description="Time for one operation on an open connection.")
    max_failures: int = Field(default=2, ge=1, description="Consecutive failures that open the circuit.")
    open_for: float = Field(default=1.0, gt=0, description="Time between probes while the circuit is open.")
    connect_timeout: float = Field(default=2.0, gt=0, description="Time for a probe, including connecting and TLS.")
    connections: int = Field(default=8, ge=1, description="Concurrent operations; others wait.")


class ConnectionStatus(FrozenModel):
    """The circuit's state (``closed``: Redis is in use), how often it has opened, and the last error."""

    circuit: Literal["closed", "open"]
    opened: int
    last_error: str | None


class RedisUnavailable(Exception):
    """Redis was too slow, unreachable, skipped, or refused the command."""


class RedisConnection:
    """A Redis client behind a circuit breaker. Use it as an async context manager.

    Callers never wait for connecting: a background probe connects, and closes the circuit.

    Args:
        url: One of the forms in docs/concepts/context-cache.md.
        options: Timeouts and circuit breaker.
        cipher: Encrypts everything written through this connection; None stores plain text.

    Raises:
        ValueError: The URL is invalid.
    """

    def __init__(self, url: str, options: ConnectionOptions | None = None, *, cipher: Cipher | None = None) -> None:
        self.cipher = cipher
        self._options = options or ConnectionOptions()
        self._client = make_client(url, socket_timeout=self._options.connect_timeout)
        self._slots = asyncio.Semaphore(self._options.connections)
        self._circuit_closed = False
        self._failures = 0
        # How often the circuit has opened.
        self._opened = 0
        self._last_error: str | None = None
        self._probe: asyncio.Task[None] | None = None
        self._next_probe = 0.0
        self._shut_down = False

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @property
    def redis(self) -> Redis | RedisCluster:
        """The client, for building commands. Await them only through ``run``."""
        return self._client.redis

    @property
    def status(self) -> ConnectionStatus:
        """The state of the connection."""
        circuit = "closed" if self._circuit_closed else "open"
        return ConnectionStatus(circuit=circuit, opened=self._opened, last_error=self._last_error)

    async def open(self) -> bool:
        """Connect now. Returns False if Redis is unavailable; later operations retry."""
        if not self._circuit_closed:
            await asyncio.wait({self._start_probe()})
        return self._circuit_closed

    async def aclose(self) -> None:
        """Close all connections. Operations that this interrupts do not count as failures."""
        self._shut_down = True
        if self._probe is not None:
            self._probe.cancel()
            await asyncio.wait({self._probe})
        with suppress(*REDIS_ERRORS):
            await self._client.close()

    async def run[ResultT](self, command: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Await one command within the budget.

        Raises:
            RedisUnavailable: The command failed, or may have.
        """
        self._require_closed_circuit()
        async with self._slots:
            # The circuit may have opened while this command waited for a slot.
            self._require_closed_circuit()
            return await self._timed(command, self._options.budget)

    async def run_blocking[ResultT](self, command: Callable[[], Awaitable[ResultT]], seconds: float) -> ResultT:
        """Await one command that Redis may block for ``seconds``.

        It does not count against ``connections``: a few waiting readers would otherwise hold up all other commands.

        Raises:
            RedisUnavailable: The command failed.
        """
        self._require_closed_circuit()
        return await self._timed(command, seconds + self._options.connect_timeout)

    async def script(self, lua: str, key: str, arguments: Sequence[bytes | int]) -> object:
        """Run a Lua script on one key, loading it into the server if necessary.

        Raises:
            RedisUnavailable: The script failed, or may have.
        """
        script = self.redis.register_script(lua)
        return await self.run(lambda: script(keys=[key], args=arguments))

    def _require_closed_circuit(self) -> None:
        """Fail at once if the circuit is open. Also start the next probe, if one is due."""
        if self._circuit_closed:
            return
        if asyncio.get_running_loop().time() >= self._next_probe:
            self._start_probe()
        raise RedisUnavailable("Redis is skipped until a probe succeeds")

    async def _timed[ResultT](self, command: Callable[[], Awaitable[ResultT]], seconds: float) -> ResultT:
        """Await a command for at most ``seconds``, and count its success or failure for the circuit breaker."""
        limit = asyncio.timeout(seconds)
        try:
            async with limit:
                result = await command()
        except ResponseError as error:
            # The server responds, so an error such as no memory or no permission does not open the circuit.
            self._last_error = _describe(error)
            raise RedisUnavailable(self._last_error) from error
        except REDIS_ERRORS as error:
            if not self._fired_late(limit):
                self._count_failure(error)
            raise RedisUnavailable(_describe(error)) from error
        self._failures = 0
        return result

    def _fired_late(self, limit: asyncio.Timeout) -> bool:
        """Whether a timeout fired long after it was due: this process was busy, so Redis may not be at fault."""
        due = limit.when()
        if not limit.expired() or due is None:
            return False
        delay = asyncio.get_running_loop().time() - due
        return delay > self._options.budget / 4

    def _count_failure(self, error: Exception) -> None:
        """Count a failed operation, and open the circuit if Redis seems to be down."""
        if self._shut_down:
            # ``aclose`` has interrupted the operation.
            return
        self._last_error = _describe(error)
        self._failures += 1

        # A refused connection opens the circuit at once; a single timeout may be caused by this process.
        # TimeoutError is a subclass of OSError.
        refused = isinstance(error, (RedisConnectionError, OSError)) and not isinstance(error, TimeoutError)
        seems_down = refused or self._failures >= self._options.max_failures
        if self._circuit_closed and seems_down:
            self._circuit_closed = False
            self._opened += 1
            self._next_probe = asyncio.get_running_loop().time() + self._options.open_for
            log.warning(
                "Redis is unavailable, so it is skipped for %g s (%s): check that server, and COUNTERMAND_REDIS_URL",
                self._options.open_for,
                self._last_error,
            )

    def _start_probe(self) -> asyncio.Task[None]:
        """Start a probe unless one is running, and return the running probe."""
        if self._probe is None or self._probe.done():
            self._probe = asyncio.create_task(self._connect())
        return self._probe

    async def _ping(self) -> None:
        await self.redis.execute_command("PING")

    async def _connect(self) -> None:
        """The probe: close the circuit if Redis responds, and otherwise set the time of the next probe."""
        try:
            async with asyncio.timeout(self._options.connect_timeout):
                # Open all connections now, so that no operation spends its budget on connecting.
                await asyncio.gather(*(self._ping() for _ in range(self._options.connections)))
        except REDIS_ERRORS as error:
            self._last_error = _describe(error)
            self._next_probe = asyncio.get_running_loop().time() + self._options.open_for
            return
        self._failures = 0
        self._circuit_closed = True


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__


class RedisRateLimiter:
    """A rate limiter that spaces calls evenly, at ``per_second``.

    Limiters of one name share the limit through Redis. Without Redis, each process applies the limit separately.
    """

    def __init__(self, redis: RedisConnection, name: str, per_second: float) -> None:
        self._redis = redis
        self._name = name
        self._interval = 1 / per_second
        # The connection works only on the loop that opened it.
        self._loop = asyncio.get_running_loop()
        # The time of this process's next free slot.
        self._free_at = 0.0

    async def reserve(self) -> timedelta:
        """Reserve the next free slot, and return the time until it. It may be called on any event loop."""
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._reserve(), self._loop))

    async def _reserve(self) -> timedelta:
        # The slot in this process is reserved first, so that the limit also holds if Redis fails.
        slot = max(time.monotonic(), self._free_at)
        self._free_at = slot + self._interval

        with suppress(RedisUnavailable):
            key = f"cm:rate:{self._name}"
            interval_micros = max(1, round(self._interval * 1e6))
            wait_micros = cast("int", await self._redis.script(_RESERVE, key, [interval_micros]))
            slot = max(slot, time.monotonic() + wait_micros / 1e6)
        return timedelta(seconds=max(0, slot - time.monotonic()))


# Creates Redis clients from URLs. docs/concepts/context-cache.md documents the forms.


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
        # A misspelled option is a TypeError of redis-py's constructor, whose name means nothing to the user.
        reason = str(error).removeprefix("AbstractConnection.__init__() ")
        raise ValueError(f"redis_url: {reason}") from error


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
    """Create a client of the master that the URL's Sentinels name for its service."""
    service, _, db = parts.path.removeprefix("/").partition("/")
    if not service:
        raise ValueError("the Sentinel service is missing: redis+sentinel://host:26379/SERVICE[/DB]")
    # The Sentinels supply the master's address.
    options = _without(_options(_first_host_url(scheme, parts, f"/{db or 0}"), socket_timeout), "host", "port")

    # Sentinels have separate users, if any: don't send them the password of the data nodes.
    sentinel_options = _without(options, "username", "password", "db")
    sentinel = Sentinel(_hosts(parts, "sentinel"), sentinel_kwargs=sentinel_options)
    redis = sentinel.master_for(unquote(service), **options)

    async def close() -> None:
        for client in (redis, *sentinel.sentinels):
            await client.aclose()

    return RedisClient(redis, close)


def _cluster(scheme: str, parts: SplitResult, socket_timeout: float) -> RedisClient:
    """Create a client of a cluster, which it discovers from any of the URL's hosts."""
    if parts.path not in {"", "/", "/0"}:
        raise ValueError(f"a cluster only has database 0, not {parts.path!r}")
    options = _without(_options(_first_host_url(scheme, parts, ""), socket_timeout), "host", "port", "db")
    nodes = [ClusterNode(host, port) for host, port in _hosts(parts, "cluster")]
    redis = RedisCluster(startup_nodes=nodes, **options)
    return RedisClient(redis, redis.aclose)


def _options(url: str, socket_timeout: float) -> dict[str, Any]:
    """redis-py's keyword arguments for a URL with one host. `Any`, because redis-py does not type them."""
    parsed: dict[str, Any] = dict(parse_url(url))
    connection_class: type[PlainConnection] = parsed.pop("connection_class", PlainConnection)
    # redis-py rejects a misspelt option only when it connects, which would be too late for an error message.
    connection_class(**parsed)

    # ``parse_url`` returns the options of a connection. The clients have other names for two of them.
    if "path" in parsed:
        parsed["unix_socket_path"] = parsed.pop("path")
    if connection_class is SSLConnection:
        parsed["ssl"] = True

    defaults = {
        # Every server speaks RESP2, and a new connection needs no HELLO.
        "protocol": 2,
        # The circuit breaker decides about retries.
        "retry": Retry(NoBackoff(), 0),
        # Each reader of a feed blocks a connection. Beyond redis-py's limit of 100, Redis would count as down.
        "max_connections": 2**31,
        "socket_timeout": socket_timeout,
        "socket_connect_timeout": socket_timeout,
    }
    return defaults | parsed


def _without(options: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def _first_host_url(scheme: str, parts: SplitResult, path: str) -> str:
    """Reduce a URL with several hosts to a plain URL with the first, so that redis-py can parse its other parts."""
    userinfo, at, hosts = parts.netloc.rpartition("@")
    first_host = hosts.partition(",")[0]
    return urlunsplit((scheme, f"{userinfo}{at}{first_host}", path, parts.query, ""))


def _hosts(parts: SplitResult, topology: str) -> list[tuple[str, int]]:
    """The name and port of each host in a URL such as ``redis+cluster://user:password@one:6379,two``."""
    addresses: list[tuple[str, int]] = []
    host_list = parts.netloc.rpartition("@")[2]
    for text in host_list.split(","):
        host = urlsplit(f"//{text}")
        if not host.hostname:
            raise ValueError("a host is empty: separate hosts with one comma, host:port,host:port")
        addresses.append((host.hostname, host.port or _DEFAULT_PORTS[topology]))
    return addresses
