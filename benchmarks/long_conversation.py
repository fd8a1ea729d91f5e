"""One conversation of a served agent, on two workers, with Redis flushed before every seventh message.

The agent has private state, makes one booking in each turn, and is summarized every 40 messages. Turns with a summary
are left out. The cache's saving is the difference between the turns after a flush and the others.

The last turns alternate with the first turns of a new conversation, so that a change in the machine's speed slows both.
"""

import argparse
import asyncio
import json
import multiprocessing
import os
import tempfile
import time
from contextlib import closing
from dataclasses import dataclass, field
from itertools import pairwise
from multiprocessing.connection import Connection as Pipe
from pathlib import Path
from statistics import median
from typing import Annotated, Any, NotRequired

from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain.agents.middleware import AgentState, SummarizationMiddleware, after_agent
from langchain.agents.middleware.types import PrivateStateAttr
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from redis import Redis
from typing_extensions import override

from countermand import Countermand, Settings, compensable
from countermand.application.conversation import Conversation
from countermand.runtime.embedded import use_servers
from countermand.testing import OfflineModel

NAME = "long-conversation"
WARM_UP = 3
COMPARED_TURNS = 14


class Clerk(OfflineModel):
    """Books once for each message."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        if not self.offered:
            return AIMessage("The user has booked many flights.")
        call = {"name": "book", "args": {"what": "flight"}, "id": f"c{time.time_ns()}"}
        return AIMessage("", tool_calls=[call]) if isinstance(messages[-1], HumanMessage) else AIMessage("Booked.")


@compensable(undo=lambda _: None, refusals=())
def book(what: str) -> str:
    """Book something."""
    return what


class Counted(AgentState[Any]):
    """A private count of the turns, and what the client sees: that count, the worker's pid and the thread's length."""

    count: NotRequired[Annotated[int, PrivateStateAttr]]
    shown: NotRequired[list[int]]


@after_agent(state_schema=Counted)
def count(state: Counted, _runtime: object) -> dict[str, object]:
    turns = state.get("count", 0) + 1
    return {"count": turns, "shown": [turns, os.getpid(), len(state["messages"])]}


def agent() -> Any:  # noqa: ANN401 - LangGraph's graphs have no common public type
    summaries: Any = SummarizationMiddleware(Clerk(), trigger=("messages", 40), keep=("messages", 8))
    middleware: list[Any] = [summaries, count]
    return create_agent(Clerk(), [book], middleware=middleware)


def work(settings: Settings, pipe: "Pipe[object, object]") -> None:
    with Countermand(name=NAME, settings=settings) as sagas:
        sagas.serve(agent(), name="clerk")
        pipe.send("ready")
        pipe.recv()


@dataclass
class TimedChat:
    """A conversation, with the milliseconds of each turn by its number, and the worker that ran each turn."""

    chat: Conversation
    milliseconds: dict[int, float] = field(default_factory=dict[int, float])
    workers: list[int] = field(default_factory=list[int])
    messages: int = 0

    async def take_turn(self) -> None:
        """Send one message, and keep its time unless the turn had a summary."""
        number = len(self.workers) + 1
        start = time.perf_counter()
        turn = await self.chat.asay("A flight to Oslo")
        seconds = time.perf_counter() - start

        shown: Any = turn.thread.values.get("shown")
        if turn.ending != "committed" or shown[0] != number:
            raise RuntimeError(f"turn {number} has lost its private state: {shown}, {turn.text}")
        _, worker, messages = shown
        self.workers.append(worker)
        was_summarized = messages < self.messages
        self.messages = messages
        if not was_summarized:
            self.milliseconds[number] = 1000 * seconds

    def median_of_last_turns(self) -> float:
        """The median milliseconds of the turns that are compared."""
        before = len(self.workers) - COMPARED_TURNS
        return median(ms for number, ms in self.milliseconds.items() if number > before)


async def converse(settings: Settings, turns: int) -> dict[str, object]:
    async with Countermand(name=NAME, settings=settings) as sagas:
        clerk = sagas.describe(agent(), name="clerk")
        long = TimedChat(sagas.chat(clerk))
        new = TimedChat(sagas.chat(clerk))
        with closing(Redis.from_url(settings.redis_url)) as redis:  # pyright: ignore[reportUnknownMemberType]
            for number in range(1, turns + 1):
                if number % 7 == 0:
                    redis.flushall()  # pyright: ignore[reportUnknownMemberType]
                await long.take_turn()
                if number > turns - WARM_UP - COMPARED_TURNS:
                    await new.take_turn()

    early = new.median_of_last_turns()
    late = long.median_of_last_turns()
    return {
        "turns": turns,
        "changes_of_worker": sum(one != other for one, other in pairwise(long.workers)),
        "around_turn_10_ms": round(early, 1),
        "last_turns_ms": round(late, 1),
        "growth_ratio": round(late / early, 3),
        "with_cache_ms": round(median(ms for number, ms in long.milliseconds.items() if number % 7), 1),
        "after_flush_ms": round(median(ms for number, ms in long.milliseconds.items() if not number % 7), 1),
    }


async def measure(settings: Settings, turns: int) -> dict[str, object]:
    spawning = multiprocessing.get_context("spawn")
    pipes = [spawning.Pipe() for _ in range(2)]
    workers = [spawning.Process(target=work, args=(settings, theirs)) for _, theirs in pipes]
    for worker, (ours, _) in zip(workers, pipes, strict=True):
        worker.start()
        await asyncio.to_thread(ours.recv)
    try:
        return await converse(settings, turns)
    finally:
        for worker, (ours, _) in zip(workers, pipes, strict=True):
            ours.send("stop")
            await asyncio.to_thread(worker.join)


async def on_embedded_servers(folder: Path, turns: int) -> dict[str, object]:
    async with use_servers(Settings(state_folder=folder)) as servers:
        settings = Settings(state_folder=folder, temporal_host=servers.temporal_host, redis_url=servers.redis_url)
        return await measure(settings, turns)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="take less than a minute")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(on_embedded_servers(Path(folder), 40 if options.quick else 500))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
