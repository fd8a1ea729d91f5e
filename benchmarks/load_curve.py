"""Commits and latency against the offered load, beside temporalio-langgraph and DBOS.

Runs of the graph of ``own_graph.py`` arrive at a fixed rate, however many are still running. No contender has a
checkpointer. Each point has a process and a server of its own, so that it inherits no backlog. A point counts the runs
that end within its window, after a warm-up.
"""

import argparse
import asyncio
import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass
from importlib import import_module
from itertools import count
from pathlib import Path
from statistics import median

from own_graph import PEER, Run, application, install, on_dbos, on_temporal, timed
from own_graph_app import START_STATE, book, build, think, tools_node, undo_booking

from countermand import compensable

CONTENDERS = ("countermand", PEER, "dbos")
LOADS = (5, 10, 20, 50, 100)
"""Runs per second."""

WARM_UP, WINDOW = 10, 20
"""Seconds."""


@dataclass(frozen=True)
class Point:
    """What one contender has done under one load. The rates are per second, and the latency is the median."""

    contender: str
    offered: int
    commits: float
    errors: int
    latency_ms: int | None
    peak_mb: int


async def offer(contender: str, run: Run, rate: int) -> Point:
    await run()
    began = time.monotonic()
    latencies: list[float] = []
    errors: list[Exception] = []
    running: list[asyncio.Task[None]] = []

    async def user(due: float) -> None:
        # From when it was due: a busy loop starts it late.
        late_ms = 1000 * (time.monotonic() - due)
        try:
            latency = late_ms + await timed(run)
        except Exception as error:  # noqa: BLE001 - it is a result of the benchmark
            errors.append(error)
            return
        if time.monotonic() - began > WARM_UP:
            latencies.append(latency)

    for number in count():
        due = began + number / rate
        if due > time.monotonic():
            await asyncio.sleep(due - time.monotonic())
        if time.monotonic() - began > WARM_UP + WINDOW:
            break
        running.append(asyncio.create_task(user(due)))
    return Point(
        contender,
        offered=rate,
        commits=round(len(latencies) / (time.monotonic() - began - WARM_UP), 1),
        errors=len(errors),
        latency_ms=round(median(latencies)) if latencies else None,
        peak_mb=resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // (2**20 if sys.platform == "darwin" else 2**10),
    )


async def print_point(folder: Path, contender: str, rate: int) -> None:
    """Measure a point, and exit at once: its backlog could take many minutes."""
    write = compensable(undo=undo_booking, refusals=())(book)
    async with application(folder, write) as (sagas, settings), AsyncExitStack() as stack:
        ours = sagas.wrap(build(think, tools_node(write)).compile())
        if contender == "countermand":
            point = await offer(contender, lambda: ours.ainvoke(START_STATE), rate)
        else:
            run = await on_temporal(stack, settings) if contender == PEER else on_dbos(stack, folder)
            point = await offer(contender, run, rate)
        print(json.dumps(asdict(point)), flush=True)
        os._exit(0)


def measure(contender: str, rate: int) -> Point:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        command = [sys.executable, __file__, "--point", folder, contender, str(rate)]
        printed = subprocess.check_output(command, text=True)  # noqa: S603 - this file
    # Temporal's SDK logs to standard output when a peer is overloaded.
    (line,) = (line for line in printed.splitlines() if line.startswith('{"contender"'))
    point = Point(**json.loads(line))
    print(point, file=sys.stderr)
    return point


def plot(points: list[Point], path: Path) -> None:
    with tempfile.TemporaryDirectory() as folder:
        install("matplotlib==3.10.*", Path(folder))
        figure = import_module("matplotlib.figure").Figure(figsize=(9, 3.4), layout="constrained")
        commits, latency = figure.subplots(1, 2)
        for contender in CONTENDERS:
            own = [point for point in points if point.contender == contender]
            loads = [point.offered for point in own]
            commits.plot(loads, [point.commits for point in own], "o-", label=contender.replace("_", "-"))
            latency.plot(loads, [point.latency_ms for point in own], "o-")
        commits.set(ylabel="commits per second", ylim=(0, None))
        latency.set(ylabel="median latency of those, in ms", yscale="log")
        for axes in (commits, latency):
            axes.set(xlabel="runs offered per second", xscale="log")
            axes.set_xticks(LOADS, labels=[*map(str, LOADS)])
            axes.set_xticks([], minor=True)
        commits.legend()
        figure.savefig(path, dpi=130)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print the points as one JSON object")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the curves into this image")
    parser.add_argument("--point", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.point:
        folder, contender, rate = options.point
        asyncio.run(print_point(Path(folder), contender, int(rate)))
        return
    points = [measure(contender, rate) for rate in LOADS for contender in CONTENDERS]
    if options.json:
        print(json.dumps({"points": [*map(asdict, points)]}))
    if options.plot:
        plot(points, options.plot)


if __name__ == "__main__":
    main()
