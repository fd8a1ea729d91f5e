"""A batch on the graph of ``own_graph.py``, against the same graph on temporalio-langgraph.

Countermand's side is what ``swarm run --graph`` does, with the audit log: it checks and stores the lines, runs them
from a durable swarm, and reads each result. The peer's workflows are started by a plain loop, at the same concurrency.
"""

import argparse
import asyncio
import json
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median

from own_graph import CONCURRENCY, PEER, application, on_temporal, per_second, timed
from own_graph_app import BOOKINGS, book, build, cancel, think, tools_node

from countermand import Countermand, Team, compensable
from countermand.agents import Ending


async def lines_per_second(sagas: Countermand, team: Team, lines: int) -> float:
    async def run() -> None:
        before, texts = BOOKINGS["made"], ["A flight to Oslo"] * lines
        results = await sagas.arun_batch(texts, team=team, concurrency=CONCURRENCY)
        if BOOKINGS["made"] - before != lines or any(line.ending is not Ending.COMMITTED for line in results):
            raise RuntimeError(f"a line did not book exactly once: {results[0].text}")

    return 1000 * lines / await timed(run)


async def measure(folder: Path, *, rounds: int, lines: int) -> dict[str, object]:
    async with application(folder) as (sagas, settings), AsyncExitStack() as stack:
        graph = build(think, tools_node(compensable(undo=cancel)(book))).compile()
        team = sagas.serve(sagas.wrap(graph, reads=["look_up"]), name="agent")
        peer = await on_temporal(stack, settings)
        _warm_up, *pairs = [
            (await lines_per_second(sagas, team, count), await per_second(peer, count))
            for count in [4, *[lines] * rounds]
        ]
    ratios = [ours / theirs for ours, theirs in pairs]
    return {
        "countermand": {"per_second": round(median(ours for ours, _ in pairs), 1)},
        PEER: {"per_second": round(median(theirs for _, theirs in pairs), 1)},
        "throughput_ratio": round(median(ratios), 3),
        "rounds": {"throughput_ratio": ratios},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="take less than a minute")
    options = parser.parse_args()
    rounds, lines = (3, 32) if options.quick else (5, 192)
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), rounds=rounds, lines=lines))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
