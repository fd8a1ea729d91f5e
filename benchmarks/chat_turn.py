"""The cost of a chat turn: CPU time, latency, exchanges with the database, and what its conversation stores.

A served agent answers each message with 1 kB, without a tool call. The worker and the client share this process.
``--database`` puts PostgreSQL behind a proxy that delays each answer. The turns of two workers then alternate, of
which only one can reach Redis.
"""

import argparse
import asyncio
import json
import os
import secrets
import tempfile
import time
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

from delaying_proxy import DelayingProxy
from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain_core.messages import AIMessage, BaseMessage
from sqlalchemy import create_engine, text
from typing_extensions import override

from countermand import Countermand, Settings
from countermand.application.conversation import Conversation
from countermand.runtime.embedded import use_servers
from countermand.testing import OfflineModel

WARM_UP = 3


class Talker(OfflineModel):
    """Answers with a text that compresses only to half its size."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        return AIMessage(secrets.token_hex(500))


def temporal_cpu_seconds(folder: Path) -> float:
    """The CPU time of the embedded Temporal server so far."""
    for process in Path("/proc").glob("[0-9]*"):
        if process.exists() and str(folder / "temporal.db") in (process / "cmdline").read_text():
            fields = (process / "stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    raise RuntimeError("the embedded Temporal server is not running")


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


async def timed_turn(chat: Conversation) -> float:
    """Send a message, and return the milliseconds until its answer."""
    start = time.perf_counter()
    turn = await chat.asay("Tell me more.")
    if turn.ending != "no_effect":
        raise RuntimeError(f"a turn has failed: {turn.text}")
    return 1000 * (time.perf_counter() - start)


async def cpu_and_storage(chat: Conversation, folder: Path, turns: int) -> dict[str, float]:
    """Measure a conversation on SQLite."""
    own, server = time.process_time(), temporal_cpu_seconds(folder)
    latencies = [await timed_turn(chat) for _ in range(turns)]
    return {
        "worker_cpu_ms": 1000 * (time.process_time() - own) / turns,
        "temporal_cpu_ms": 1000 * (temporal_cpu_seconds(folder) - server) / turns,
        "latency_ms": median(latencies),
        "stored_bytes": stored_bytes(f"sqlite:///{folder / 'checkpoints.db'}", chat.session),
    }


async def latencies(chats: dict[str, Conversation], proxy: DelayingProxy, turns: int) -> dict[str, float]:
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


async def begin_chat(settings: Settings, stack: AsyncExitStack) -> Conversation:
    """Serve the agent with these settings, and return a new conversation after some turns of another."""
    sagas = await stack.enter_async_context(Countermand(name=f"talker-{secrets.token_hex(4)}", settings=settings))
    served = sagas.serve(create_agent(Talker()), name="talker")
    warm_up = sagas.chat(served)
    for _ in range(WARM_UP):
        await timed_turn(warm_up)
    return sagas.chat(served)


async def measure(folder: Path, turns: int, database: str | None) -> dict[str, float]:
    async with AsyncExitStack() as stack:
        servers = await stack.enter_async_context(use_servers(Settings(state_folder=folder)))
        settings = Settings(state_folder=folder, temporal_host=servers.temporal_host, redis_url=servers.redis_url)
        if database is None:
            return await cpu_and_storage(await begin_chat(settings, stack), folder, turns)

        proxy = DelayingProxy(delay=0.002)
        settings = settings.model_copy(update={"audit_database": await proxy.start(database)})
        # Nothing listens on this port, so the cache's circuit breaker stays open.
        without_redis = settings.model_copy(update={"redis_url": "redis://127.0.0.1:1"})
        chats = {
            "with_redis": await begin_chat(settings, stack),
            "without_redis": await begin_chat(without_redis, stack),
        }
        return await latencies(chats, proxy, turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--turns", type=int, default=100, help="the length of the conversation")
    parser.add_argument("--database", metavar="URL", help="an empty PostgreSQL database, for the latencies")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), options.turns, options.database))
    print(
        json.dumps(results)
        if options.json
        else "\n".join(f"{name:24}{value:>12,.0f}" for name, value in results.items())
    )


if __name__ == "__main__":
    main()
