"""The cost of a chat turn: CPU time, latency, billable actions, exchanges with the database, and what it stores.

A served agent answers each message with 1 kB, without a tool call or after one write. The worker and the client share
this process. ``--database`` puts PostgreSQL behind a proxy that delays each answer. The turns of two workers then
alternate, of which only one can reach Redis.
"""

import argparse
import asyncio
import json
import os
import secrets
import socket
import tempfile
import time
from contextlib import AsyncExitStack
from datetime import timedelta
from pathlib import Path
from statistics import median
from typing import override

from billing import Meter
from delaying_proxy import DelayingProxy
from keys import create_keys
from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.tools import tool
from sqlalchemy import create_engine, text
from temporalio.client import Client

from countermand import Countermand, Settings, compensable
from countermand.application.conversation import Conversation
from countermand.payloads.encryption import load_cipher
from countermand.runtime.embedded import servers
from countermand.testing import OfflineModel

WARM_UP = 3

TALK, THINK, BOOK = "Tell me more.", "Think it over.", "Book a room."
ORDER = "a small environment in eu-west for ada@example.com at ada.example.dev"

Figures = dict[str, float]


def cancel(call: object) -> None:
    raise RuntimeError(f"no turn should be rolled back: {call}")


@compensable(undo=cancel, refusals=())
@tool
async def book() -> str:
    """Book a room."""
    return secrets.token_hex(4)


class Talker(OfflineModel):
    """Answers with a text that compresses only to half its size. ``BOOK`` makes it write first, and ``THINK`` wait."""

    thinks_for: float = 0

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        if messages[-1].text == BOOK:
            return AIMessage("", tool_calls=[{"name": "book", "args": {}, "id": secrets.token_hex(8)}])
        if messages[-1].text == THINK:
            time.sleep(self.thinks_for)
        return AIMessage(secrets.token_hex(500))


def cpu_seconds(server: servers.EmbeddedServer) -> float:
    """The CPU time of a server so far."""
    if server.process is None:
        raise RuntimeError(f"{server.name} is not running")
    fields = Path(f"/proc/{server.process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def stored_bytes(database: str, session: str) -> int:
    """The size of a conversation's checkpoints and writes."""
    engine = create_engine(database)
    with engine.connect() as connection:
        queries = [
            text("SELECT sum(length(body)) FROM thread_checkpoints WHERE thread = :thread"),
            text("SELECT sum(length(body)) FROM thread_writes WHERE thread = :thread"),
        ]
        size = sum(connection.scalar(query, {"thread": session}) or 0 for query in queries)
    engine.dispose()
    return size


async def timed_turn(chat: Conversation, message: str = TALK) -> float:
    """Send a message, and return the milliseconds until its answer."""
    start = time.perf_counter()
    turn = await chat.asay(message, confirmed=message == ORDER)
    if turn.ending != ("committed" if message in {BOOK, ORDER} else "no_effect"):
        raise RuntimeError(f"a turn has failed: {turn.text}")
    return 1000 * (time.perf_counter() - start)


async def time_and_cpu(chat: Conversation, message: str, temporal: servers.EmbeddedServer, turns: int) -> Figures:
    """The median latency of a turn, and its mean CPU time."""
    own, server = time.process_time(), cpu_seconds(temporal)
    latencies = [await timed_turn(chat, message) for _ in range(turns)]
    own, server = time.process_time() - own, cpu_seconds(temporal) - server
    return {
        "latency_ms": median(latencies),
        "cpu_ms": 1000 * (own + server) / turns,
        "worker_cpu_ms": 1000 * own / turns,
        "temporal_cpu_ms": 1000 * server / turns,
    }


async def latencies(chats: dict[str, Conversation], proxy: DelayingProxy, turns: int) -> Figures:
    """Let the conversations take turns, and return the median latency and the mean exchanges of each."""
    measured: dict[str, list[float]] = {name: [] for name in chats}
    exchanges = dict.fromkeys(chats, 0)
    for _ in range(turns):
        for name, chat in chats.items():
            before = proxy.answers
            measured[name].append(await timed_turn(chat))
            # A turn's context is written just after its answer, and must count for that turn.
            await asyncio.sleep(0.2)
            exchanges[name] += proxy.answers - before
    figures = {f"{name}_ms": median(values) for name, values in measured.items()}
    return figures | {f"{name}_exchanges": count / turns for name, count in exchanges.items()}


def application(settings: Settings) -> Countermand:
    return Countermand(book, name=f"talker-{secrets.token_hex(4)}", settings=settings)


async def begin_chat(
    settings: Settings, stack: AsyncExitStack, message: str = TALK, thinks_for: float = 0
) -> Conversation:
    """Serve the agent with these settings, and return a new conversation after some turns of another."""
    sagas = await stack.enter_async_context(application(settings))
    served = sagas.serve(create_agent(Talker(thinks_for=thinks_for), [book]), name="talker")
    warm_up = sagas.chat(served)
    for _ in range(WARM_UP):
        await timed_turn(warm_up, message)
    return sagas.chat(served)


async def on_sqlite(settings: Settings, temporal: servers.EmbeddedServer, turns: int) -> Figures:
    figures: Figures = {}
    for name, message in {"no_write": TALK, "one_write": BOOK}.items():
        async with AsyncExitStack() as stack:
            chat = await begin_chat(settings, stack, message)
            measured = await time_and_cpu(chat, message, temporal, turns)
        measured["stored_bytes"] = stored_bytes(f"sqlite:///{settings.state_folder / 'checkpoints.db'}", chat.session)
        figures |= {f"{name}.{figure}": value for figure, value in measured.items()}
    return figures


async def on_postgres(settings: Settings, stack: AsyncExitStack, database: str, turns: int) -> Figures:
    proxy = DelayingProxy(delay=0.002)
    settings = settings.model_copy(update={"audit_database": await proxy.start(database)})
    # Nothing listens on this port, so the cache's circuit breaker stays open.
    without_redis = settings.model_copy(update={"redis_url": "redis://127.0.0.1:1"})
    chats = {
        "with_redis": await begin_chat(settings, stack),
        "without_redis": await begin_chat(without_redis, stack),
    }
    return await latencies(chats, proxy, turns)


async def actions(settings: Settings, stack: AsyncExitStack, meter: Meter, thinks_for: float) -> Figures:
    """The billable actions of each kind of work, in total and by kind. A first turn also opens its conversation."""
    # The demo reads its settings from the environment when it is imported.
    os.environ.update(settings.environment)
    from order_desk import agents  # noqa: PLC0415

    demo = await stack.enter_async_context(agents.sagas)
    desk = demo.chat(demo.serve(agents.desk, name="desk"), model="stub")
    sagas = await stack.enter_async_context(application(settings))
    wrapped = sagas.wrap(create_agent(Talker(), [book], context_schema=type(None)))
    chat = await begin_chat(settings, stack, thinks_for=thinks_for)
    await meter.read()

    figures: Figures = {}
    for name, work in {
        "run_one_write": lambda: wrapped.ainvoke({"messages": [HumanMessage(BOOK)]}),
        "first_turn_slow_model": lambda: timed_turn(chat, THINK),
        "turn_slow_model": lambda: timed_turn(chat, THINK),
        "turn_one_write": lambda: timed_turn(chat, BOOK),
        "demo_order": lambda: timed_turn(desk, ORDER),
    }.items():
        await work()
        counted = await meter.read()
        figures |= {name: counted.total()} | {f"{name}.{kind}": count for kind, count in counted.items()}
    return figures


async def measure(folder: Path, options: argparse.Namespace) -> Figures:
    """Measure on servers of its own. The janitor runs only for the idle day, so that no other figure includes it."""
    (folder / "logs").mkdir()
    create_keys(folder)
    # Metrics spell a hyphen in a namespace's name differently.
    settings = Settings(state_folder=folder, namespace="benchmark")
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        metrics_port: int = reserved.getsockname()[1]
        ports = servers.ServerPorts().with_free_ports()
    endpoints = servers.endpoints_of(settings, ports)
    temporal = servers.temporal(settings, ports, folder)
    temporal.command = [*temporal.command, "--metrics-port", str(metrics_port)]
    settings = settings.model_copy(update=endpoints.model_dump(include={"temporal_host", "redis_url", "world_url"}))

    async with servers.run_servers(temporal, servers.valkey(ports, folder)), AsyncExitStack() as stack:
        if options.database:
            return await on_postgres(settings, stack, options.database, options.turns)
        if not options.actions:
            return await on_sqlite(settings, temporal, options.turns)

        others = servers.world(ports, folder), servers.worker(settings, endpoints, folder)
        await stack.enter_async_context(servers.run_servers(*others))
        meter = Meter(await Client.connect(endpoints.temporal_host, namespace=endpoints.namespace), metrics_port)
        figures = await actions(settings, stack, meter, options.model_seconds)
        await servers.prepare_namespace(endpoints, load_cipher(folder))
        return figures | await meter.idle_day(timedelta(seconds=options.idle_seconds))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--turns", type=int, default=100, help="the length of a conversation")
    parser.add_argument("--database", metavar="URL", help="an empty PostgreSQL database, for the latencies")
    parser.add_argument("--actions", action="store_true", help="count billable actions instead")
    parser.add_argument("--model-seconds", type=float, default=10, help="how long the slow model of --actions takes")
    parser.add_argument("--idle-seconds", type=float, default=15, help="how long --actions watches an idle deployment")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), options))
    table = "\n".join(f"{name:72}{value:>10,.0f}" for name, value in results.items())
    print(json.dumps(results) if options.json else table)


if __name__ == "__main__":
    main()
