# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""What ``wrap`` adds to a run without a write, by the length of its thread.

The agent has a tool with an effect, and answers without it. It runs plain and wrapped in turns, on one SQLite file.
"""

import argparse
import asyncio
import json
import tempfile
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from langchain.agents import create_agent
from langchain_core.language_models import FakeListChatModel
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from own_graph import application, new_thread, timed
from own_graph_app import book, undo_booking
from typing_extensions import override

from countermand import compensable

LENGTHS, PAIRS = (20, 200, 2_000), 40
TEXT = "Which flights go to Oslo on Friday, and what do they cost? " * 3


class Talker(FakeListChatModel):
    """Never calls a tool."""

    @override
    def bind_tools(self, *_tools: object, **_options: object) -> Any:
        return self


async def added_ms(plain: Any, wrapped: Any, length: int) -> dict[str, float]:  # noqa: ANN401 - graphs
    plain_ms: list[float] = []
    added: list[float] = []
    for _ in range(PAIRS):
        times: list[float] = []
        for agent in (plain, wrapped):
            thread = new_thread()
            history = [kind(TEXT) for _ in range(length // 2) for kind in (HumanMessage, AIMessage)]
            await agent.ainvoke({"messages": history[:-1]}, thread)
            times.append(await timed(partial(agent.ainvoke, {"messages": [TEXT]}, thread)))
        plain_ms.append(times[0])
        added.append(times[1] - times[0])
    return {"plain_ms": round(median(plain_ms), 1), "added_ms": round(median(added), 1)}


async def measure(folder: Path) -> dict[str, object]:
    async with application(folder) as (sagas, _), AsyncSqliteSaver.from_conn_string(f"{folder}/threads.db") as saver:
        plain = create_agent(
            Talker(responses=[TEXT]), [compensable(undo=undo_booking, refusals=())(book)], checkpointer=saver
        )
        wrapped = sagas.wrap(plain)
        return {f"{length} messages": await added_ms(plain, wrapped, length) for length in LENGTHS}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder)))
    print(json.dumps(results) if options.json else "\n".join(f"{name:16} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
