"""What the steps 491 to 500 of a saga cost, against the steps 6 to 15 of another. The two sagas take turns.

Each step is a superstep of a wrapped graph whose own state does not grow, and its tool returns a new id.
"""

import argparse
import asyncio
import json
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from statistics import median
from typing import Any, TypedDict

from langgraph.graph import END, START, StateGraph
from own_graph import application, timed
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


async def measure(folder: Path, *, rounds: int) -> dict[str, object]:
    async with application(folder, guarded_book) as (sagas, _):
        builder = StateGraph(Countdown).add_node(step).add_edge(START, "step").add_conditional_edges("step", route)
        graph: Any = sagas.wrap(builder.compile())

        async def ending_at(steps: int) -> AsyncIterator[object]:
            """A run that has reached its last steps."""
            run: AsyncIterator[object] = graph.astream({"left": steps}, {"recursion_limit": 2 * steps})
            for _ in range(steps - SAMPLES):
                await anext(run)
            return run

        early_ms, late_ms = list[float](), list[float]()
        for _ in range(rounds):
            long, short = await ending_at(LATE), await ending_at(EARLY)
            pairs = [(await timed(short.__anext__), await timed(long.__anext__)) for _ in range(SAMPLES)]
            early_ms.append(median(first for first, _ in pairs))
            late_ms.append(median(second for _, second in pairs))
            for run in (long, short):
                await anext(run, None)
    ratios = [second / first for first, second in zip(early_ms, late_ms, strict=True)]
    figures = {"early_ms": median(early_ms), "late_ms": median(late_ms), "step_ratio": median(ratios)}
    return {**{name: round(value, 2) for name, value in figures.items()}, "rounds": {"step_ratio": ratios}}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="make one round")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), rounds=1 if options.quick else 5))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
