"""How fast the context cache is, compared with a bare redis GET of the same bytes in the same run.

``python benchmarks/context_cache.py [--quick] [--mcp-kib KIB] [--json]``; times in microseconds.
"""

import asyncio
import json
import multiprocessing
import random
import socket
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from typing import Annotated

from cyclopts import App, Parameter
from fastmcp import Client
from fastmcp.client.auth import BearerAuth

from countermand.agents.chat.store import ConversationStore
from countermand.cache.connection import ConnectionOptions, RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cache.values import PutFactRequest, SessionContext, SessionFacts
from countermand.cli.options.http_server import listen, serve_app, url_of
from countermand.runtime.databases import open_checkpoints
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.servers import run_servers
from countermand.saga.model.types import JsonObject
from countermand.servers.access.control import AccessControl
from countermand.servers.access.mcp import http_config
from countermand.servers.access.users import AuthenticatedUser, Permission, RequestQuotas, UserRole, token_hash
from countermand.servers.mcp_sessions import TOOL_RULES
from countermand.settings import Settings

TOKEN = "benchmark-token"  # noqa: S105 - opens nothing but this run
KIB = 1024

Operation = Callable[[], Awaitable[object]]
app = App(help=__doc__)


@dataclass(frozen=True)
class Row:
    """One measurement; times in microseconds. ``failed`` counts timeouts: 64 busy tasks share one core."""

    operation: str
    kib: int
    concurrency: int
    p50: float
    p99: float
    failed: int


@dataclass(frozen=True)
class Target:
    """An upper limit for a figure, in the unit named in ``what``."""

    what: str
    figure: float
    limit: float

    @property
    def met(self) -> bool:
        """Whether the figure is within the limit."""
        return self.figure <= self.limit


class NoWorkflow:
    """No session has a workflow, so every response comes from Redis."""

    tenant = "default"

    async def list_sessions(self) -> tuple[str, ...]:
        """Return no sessions."""
        return ()

    async def context(self, session: str) -> SessionContext | None:
        """Fail, since the cache missed."""
        raise LookupError(session)

    async def facts(self, session: str) -> SessionFacts | None:
        """Fail, since the benchmark never calls it."""
        raise LookupError(session)

    async def put_fact(self, session: str, put: PutFactRequest) -> None:
        """Fail, since the benchmark never calls it."""
        raise LookupError(session, put)

    async def saga_status(self, saga_id: str) -> JsonObject | None:
        """Fail, since the benchmark never calls it."""
        raise LookupError(saga_id)


def conversation(kib: int) -> SessionContext:
    """A context of about ``kib`` KiB, in messages of half a KiB."""
    words = random.Random(kib)  # noqa: S311 - the same text in every run
    vocabulary = ["".join(words.choices("etaoinshrdlu", k=words.randint(2, 9))) for _ in range(2000)]
    messages: tuple[JsonObject, ...] = tuple(
        {"type": "human", "content": " ".join(words.choices(vocabulary, k=75))} for _ in range(kib * KIB // 512)
    )
    return SessionContext(tenant="default", session=f"bench-{kib}", version=1, messages=messages)


async def measure(name: str, kib: int, concurrency: int, count: int, operation: Operation) -> Row:
    """Run ``operation`` ``count`` times, ``concurrency`` at a time. An empty result counts as failed."""
    took: list[int] = []
    failed = 0

    async def worker(share: int) -> None:
        nonlocal failed
        for _ in range(share):
            start = time.perf_counter_ns()
            done = await operation()
            took.append(time.perf_counter_ns() - start)
            failed += not done

    await worker(min(20, count))
    took.clear()
    await asyncio.gather(*(worker(max(1, count // concurrency)) for _ in range(concurrency)))
    took.sort()
    return Row(name, kib, concurrency, took[len(took) // 2] / 1000, took[len(took) * 99 // 100] / 1000, failed)


async def measure_redis(connection: RedisConnection, kib: int, concurrency: int, count: int) -> list[Row]:
    """Measure bare GET, get and put, without the near cache, so that every get reads from Redis."""
    cache = ContextCache(connection, near_bytes=0)
    context = conversation(kib)
    ref = context.ref
    stored = await cache.put(ref, context)
    key = f"cm:{{default/{ref.session}}}:ctx"

    async def put() -> bool:
        # A new value each time, as in a turn, so that serialization and digest are measured too.
        fresh = SessionContext(tenant="default", session=ref.session, version=ref.version, messages=context.messages)
        return await cache.put(fresh.ref, fresh)

    if not stored:
        raise RuntimeError(f"Redis is unavailable: {connection.status}")
    return [
        await measure("bare GET", kib, concurrency, count, lambda: connection.redis.get(key)),
        await measure("get", kib, concurrency, count, lambda: cache.get(ref)),
        await measure("put", kib, concurrency, count, put),
    ]


async def measure_near(connection: RedisConnection, kib: int, count: int) -> Row:
    """Measure reads from the near cache."""
    cache = ContextCache(connection)
    context = conversation(kib)
    await cache.put(context.ref, context)
    ref = context.ref
    # Without its copy in Redis, only the near cache can answer.
    await cache.erase(context.session)
    if await cache.get(ref) is None:
        raise RuntimeError("the near cache missed")
    return await measure("near get", kib, 1, count, lambda: cache.get(ref))


async def empty() -> None:
    """Do nothing: the cost of FastMCP and its transport."""


def serve(redis_url: str, listener: socket.socket, kib: int) -> None:
    """Run the MCP server, in a separate process."""
    answer = conversation(kib).model_dump(mode="json")

    async def constant() -> dict[str, object]:
        """Return a context from memory: the floor of ``get_context``."""
        return answer

    async def until_stopped() -> None:
        # As in ``cache serve``, a slow Redis is no miss.
        async with RedisConnection(redis_url, ConnectionOptions(budget=1)) as connection:
            server = create_server(NoWorkflow(), ContextCache(connection), SessionFeed(connection))
            server.tool(empty)
            server.tool(constant)
            access = AccessControl(
                {token_hash(TOKEN): AuthenticatedUser(name="benchmark", role=UserRole.VIEWER)},
                RequestQuotas(per_minute=10**6),
            )
            async with serve_app(
                http_config(
                    server, access, {**TOOL_RULES, "empty": Permission.INSPECT, "constant": Permission.INSPECT}
                ),
                listener,
            ):
                await asyncio.Event().wait()

    asyncio.run(until_stopped())


async def measure_mcp(connection: RedisConnection, redis_url: str, kib: int, count: int) -> list[Row]:
    """Measure ``get_context``, its floor and an empty tool in turns over HTTP, from a server in a separate process."""
    context = conversation(kib)
    await ContextCache(connection).put(context.ref, context)
    listener = listen()
    process = multiprocessing.get_context("spawn").Process(target=serve, args=(redis_url, listener, kib))
    process.start()
    try:
        async with Client(f"{url_of(listener)}/mcp", auth=BearerAuth(TOKEN)) as client:
            calls = {"get_context": {"session": context.session}, "constant": None, "empty": None}
            return [
                await measure(f"{tool} (MCP)", kib, 1, count, partial(client.call_tool, tool, arguments))
                for _ in range(5)
                for tool, arguments in calls.items()
            ]
    finally:
        process.terminate()
        process.join()
        listener.close()


async def measure_miss(folder: Path, kib: int, count: int) -> Row:
    """Measure a cache miss: a read from the checkpoints in SQLite, and the digest."""
    store = ConversationStore(open_checkpoints(Settings(state_folder=folder)))
    context = conversation(kib)
    ref = await store.write(context)
    return await measure("miss", kib, 1, count, partial(store.read, ref, context.tenant))


async def run(count: int, mcp_kib: int) -> list[Row]:
    """Run all measurements on new servers."""
    async with AsyncExitStack() as stack:
        folder, ports = (
            Path(stack.enter_context(tempfile.TemporaryDirectory())),
            servers.ServerPorts().with_free_ports(),
        )
        (folder / "logs").mkdir()
        await stack.enter_async_context(run_servers(servers.valkey(ports, folder)))
        url = f"redis://127.0.0.1:{ports.redis}/0"
        rows: list[Row] = []
        for kib, concurrency in product((4, 64), (1, 64)):
            # An overload opens the circuit breaker, which would make the next measurement skip Redis.
            async with RedisConnection(url) as connection:
                rows += await measure_redis(connection, kib, concurrency, count)
        async with RedisConnection(url) as connection:
            rows += [await measure_near(connection, kib, count) for kib in (4, 64)]
            rows += await measure_mcp(connection, url, mcp_kib, max(50, count // 10))
        rows += [await measure_miss(folder, kib, max(50, count // 10)) for kib in (4, 64)]
    return rows


def mcp_ratios(rows: list[Row], tool: str = "get_context") -> list[float]:
    """The p50 of a tool over that of the empty one, for each round."""
    times, empty_times = ([row.p50 for row in rows if row.operation == f"{name} (MCP)"] for name in (tool, "empty"))
    return [own / of_empty for own, of_empty in zip(times, empty_times, strict=True)]


def targets(rows: list[Row]) -> list[Target]:
    """The targets, for 4 KiB at concurrency 1. Those of MCP are for the size that was measured."""
    over_mcp = [row.p50 for row in rows if row.operation == "get_context (MCP)"]
    small = {row.operation: row for row in rows if (row.kib, row.concurrency) == (4, 1)}
    return [
        Target("Redis hit p99, ms", small["get"].p99 / 1000, 1),
        Target("Redis hit p50 over bare GET p50", small["get"].p50 / small["bare GET"].p50, 2),
        Target("Redis hit p99 over bare GET p99", small["get"].p99 / small["bare GET"].p99, 2),
        Target("near hit p50, µs", small["near get"].p50, 20),
        Target("get_context over MCP p50, ms", median(over_mcp) / 1000, 4),
        Target("get_context over an empty MCP tool, p50", median(mcp_ratios(rows)), 1.15),
    ]


@app.default
def main(*, quick: bool = False, mcp_kib: int = 4, as_json: Annotated[bool, Parameter("--json")] = False) -> None:
    """Measure, and compare with the targets.

    Args:
        quick: Run a tenth of the operations.
        mcp_kib: The size of the context that is read over MCP.
        as_json: Print one JSON document.
    """
    rows = asyncio.run(run(500 if quick else 5000, mcp_kib))
    judged = targets(rows)
    if as_json:
        print(
            json.dumps(
                {
                    "rows": [asdict(row) for row in rows],
                    "targets": [asdict(t) | {"met": t.met} for t in judged],
                    "rounds": {"mcp_p50_ratio": mcp_ratios(rows), "floor_ratio": mcp_ratios(rows, "constant")},
                }
            )
        )
    else:
        print(f"{'operation':20}{'KiB':>5}{'at once':>9}{'p50 µs':>10}{'p99 µs':>10}{'failed':>8}")
        for row in rows:
            print(f"{row.operation:20}{row.kib:>5}{row.concurrency:>9}{row.p50:>10.1f}{row.p99:>10.1f}{row.failed:>8}")
        for target in judged:
            print(f"{'met' if target.met else 'MISSED':8}{target.what}: {target.figure:.2f} (at most {target.limit:g})")


if __name__ == "__main__":
    app()
