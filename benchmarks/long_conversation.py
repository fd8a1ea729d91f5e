# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""How the processor time of a served chat's turn grows with its conversation, against plain LangGraph.

The worker and the client share this process. The plain agent has a SQLite checkpointer, and the same messages. For each
agent, the turns of a long conversation alternate with the first turns of a new one. Both figures are the served
agent's over the plain one's: ``growth_ratio`` of the factors by which a turn grows, and ``added_ratio`` of the times
that it grows by.
"""

import argparse
import asyncio
import json
import secrets
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median
from typing import Any, override

from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from own_graph import SETTLE, new_thread
from own_graph_app import book, undo_booking

from countermand import Countermand, Settings, compensable
from countermand.application.conversation import Conversation
from countermand.runtime.embedded import use_servers
from countermand.testing import OfflineModel

TALK, BOOK = "Tell me more.", "Book a flight."
SAMPLES = 8

Turn = Callable[[], Awaitable[None]]


class Talker(OfflineModel):
    """Answers with a text that compresses only to half its size. ``BOOK`` makes it write first."""

    answer_bytes: int = 0

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        if isinstance(messages[-1], HumanMessage) and messages[-1].text == BOOK:
            return AIMessage("", tool_calls=[{"name": "book", "args": {"city": "Oslo"}, "id": secrets.token_hex(8)}])
        return AIMessage(secrets.token_hex(self.answer_bytes // 2))


def served_turns(chat: Conversation, message: str) -> Turn:
    async def turn() -> None:
        result = await chat.asay(message)
        if result.ending != ("committed" if message == BOOK else "no_effect"):
            raise RuntimeError(f"a turn has failed: {result.text}")

    return turn


async def plain_turns(agent: Any, message: str, *, after: int) -> Turn:  # noqa: ANN401 - a graph
    """The turns of a thread that has had some already. Its messages are stored at once, which saves a minute."""
    thread = new_thread()
    history: list[BaseMessage] = []
    for _ in range(after):
        history += (await agent.ainvoke({"messages": [message]}, new_thread()))["messages"]
    await agent.aupdate_state(thread, {"messages": history}, as_node="model")
    return lambda: agent.ainvoke({"messages": [message]}, thread)


async def cpu_ms(turn: Turn) -> float:
    """The processor time of a turn, with the work that follows its answer."""
    began = time.process_time()
    await turn()
    await asyncio.sleep(SETTLE)
    return 1000 * (time.process_time() - began)


async def measure(folder: Path, model: Talker, message: str, *, turns: int, rounds: int) -> dict[str, object]:
    guarded_book = compensable(undo=undo_booking, refusals=())(book)
    async with use_servers(Settings(state_folder=folder)) as servers:
        settings = Settings(state_folder=folder, temporal_host=servers.temporal_host, redis_url=servers.redis_url)
        async with (
            Countermand(guarded_book, name="long-conversation", settings=settings) as sagas,
            AsyncSqliteSaver.from_conn_string(f"{folder}/threads.db") as saver,
        ):
            served = sagas.serve(create_agent(model, [guarded_book]), name="talker")
            plain = create_agent(model, [book], checkpointer=saver)
            late = served_turns(sagas.chat(served), message)
            for _ in range(turns):
                await late()
            plain_late = await plain_turns(plain, message, after=turns)

            measured: list[dict[str, float]] = []
            for _ in range(rounds):
                contenders = {
                    "early_ms": served_turns(sagas.chat(served), message),
                    "late_ms": late,
                    "plain_early_ms": await plain_turns(plain, message, after=1),
                    "plain_late_ms": plain_late,
                }
                samples = [{name: await cpu_ms(turn) for name, turn in contenders.items()} for _ in range(SAMPLES)]
                measured.append({name: median(sample[name] for sample in samples) for name in contenders})

    ratios: dict[str, list[float]] = {"growth_ratio": [], "added_ratio": []}
    for ms in measured:
        ratios["growth_ratio"].append((ms["late_ms"] / ms["early_ms"]) / (ms["plain_late_ms"] / ms["plain_early_ms"]))
        ratios["added_ratio"].append((ms["late_ms"] - ms["early_ms"]) / (ms["plain_late_ms"] - ms["plain_early_ms"]))
    figures = {name: round(median(ms[name] for ms in measured), 1) for name in measured[0]}
    return {**figures, "rounds": ratios}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="make one round, after at most 200 turns")
    parser.add_argument("--turns", type=int, default=650, help="the length of the long conversation")
    parser.add_argument("--answer-bytes", type=int, default=1_000, help="the size of each answer")
    parser.add_argument("--writes", action="store_true", help="make a write in each turn")
    options = parser.parse_args()
    model = Talker(answer_bytes=options.answer_bytes)
    message = BOOK if options.writes else TALK
    turns = min(options.turns, 200) if options.quick else options.turns
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), model, message, turns=turns, rounds=1 if options.quick else 3))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
