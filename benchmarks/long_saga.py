"""What the steps 491 to 500 of a saga cost, against the steps 6 to 15 of another. The two sagas take turns.

Each step is a superstep of a wrapped graph whose own state does not grow, and its tool returns a new id.
``step_ratio`` compares their latencies, and ``step_cpu_ratio`` the processor time of this process.
"""

import argparse
import asyncio
import json
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median
from typing import Any, TypedDict

from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import END, START, StateGraph
from own_graph import application, new_thread, timed
from own_graph_app import book, undo_booking

from countermand import compensable

EARLY, LATE, SAMPLES = 15, 500, 10

guarded_book = compensable(undo=undo_booking, refusals=())(book)


class Countdown(TypedDict):
    """The steps that are left."""

    left: int


async def step(state: Countdown) -> Countdown:
    await guarded_book.ainvoke({"city": f"city-{state['left']}"})
    return {"left": state["left"] - 1}


async def route(state: Countdown) -> str:
    return "step" if state["left"] else END


async def time_step(run: AsyncIterator[object], name: str) -> dict[str, float]:
    began = time.process_time()
    latency = await timed(run.__anext__)
    return {f"{name}_ms": latency, f"{name}_cpu_ms": 1000 * (time.process_time() - began)}


async def measure(folder: Path, *, rounds: int, has_checkpointer: bool) -> dict[str, object]:
    async with (
        application(folder, guarded_book) as (sagas, _),
        AsyncSqliteSaver.from_conn_string(f"{folder}/threads.db") as saver,
    ):
        builder = StateGraph(Countdown).add_node(step).add_edge(START, "step").add_conditional_edges("step", route)
        graph: Any = sagas.wrap(builder.compile(saver if has_checkpointer else None))

        async def ending_at(steps: int) -> AsyncIterator[object]:
            """A run that has reached its last steps."""
            run: AsyncIterator[object] = graph.astream({"left": steps}, new_thread() | {"recursion_limit": 2 * steps})
            for _ in range(steps - SAMPLES):
                await anext(run)
            return run

        measured: list[dict[str, float]] = []
        for _ in range(rounds):
            long, short = await ending_at(LATE), await ending_at(EARLY)
            samples = [await time_step(short, "early") | await time_step(long, "late") for _ in range(SAMPLES)]
            measured.append({name: median(sample[name] for sample in samples) for name in samples[0]})
            for run in (long, short):
                await anext(run, None)
    ratios = {
        "step_ratio": [each["late_ms"] / each["early_ms"] for each in measured],
        "step_cpu_ratio": [each["late_cpu_ms"] / each["early_cpu_ms"] for each in measured],
    }
    return {**{name: round(median(each[name] for each in measured), 2) for name in measured[0]}, "rounds": ratios}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="make one round")
    parser.add_argument("--checkpointer", action="store_true", help="give the graph a SQLite checkpointer")
    options = parser.parse_args()
    rounds = 1 if options.quick else 5
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), rounds=rounds, has_checkpointer=options.checkpointer))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
