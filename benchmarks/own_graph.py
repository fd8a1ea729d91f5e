"""A user's graph under Countermand, against the same graph on temporalio-langgraph, on DBOS, and bare.

A run has the mix of real conversations: 1 write, 4 reads and 6 model calls, all instant. Countermand and the bare graph
have a SQLite checkpointer, and Countermand an audit log. The peers need no checkpointer, and have a hand-written saga.
All run in this process, in turns. ``--soak 10000`` adds the memory over that many runs.
"""

import argparse
import asyncio
import gc
import json
import resource
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from own_graph_app import (
    BOOKINGS,
    START_STATE,
    HandWrittenSaga,
    book,
    build,
    cancel,
    look_up,
    run_or_undo,
    think,
    tools_node,
    use_tool,
)
from temporalio.client import Client
from temporalio.langgraph import LangGraphPlugin
from temporalio.worker import Worker

from countermand import Countermand, Settings, compensable, read_only
from countermand.saga.audit.keys import create_development_key
from countermand.testing import temporal_local

Run = Callable[[], Awaitable[object]]
PEER, CONCURRENCY = "temporalio_langgraph", 16


def new_thread() -> Any:  # noqa: ANN401 - a config
    return {"configurable": {"thread_id": uuid.uuid4().hex}}


async def on_temporal(stack: AsyncExitStack, settings: Settings) -> Run:
    client = await Client.connect(settings.temporal_host, namespace=settings.namespace)
    graph = build(think, use_tool, {"execute_in": "activity", "start_to_close_timeout": timedelta(seconds=10)})
    plugin = LangGraphPlugin(graphs={"agent": graph})
    await stack.enter_async_context(
        Worker(client, task_queue=PEER, workflows=[HandWrittenSaga], activities=[cancel], plugins=[plugin])
    )
    return lambda: client.execute_workflow(HandWrittenSaga.run, id=uuid.uuid4().hex, task_queue=PEER)


def on_dbos(stack: AsyncExitStack, folder: Path) -> Run | None:
    """DBOS on SQLite, which is installed for this run only; None if that fails."""
    install = [
        sys.executable,
        "-m",
        "uv",
        "pip",
        "install",
        "-q",
        "--python",
        sys.executable,
        "--target",
        folder / "site",
        "dbos==3.4.0",
    ]
    if subprocess.run(install, check=False).returncode:  # noqa: S603 - fixed arguments
        return None
    sys.path.append(str(folder / "site"))
    dbos = import_module("dbos").DBOS
    dbos(config={"name": "own-graph", "system_database_url": f"sqlite:///{folder}/dbos.db", "log_level": "ERROR"})
    graph, undo = build(dbos.step()(think), dbos.step()(use_tool)).compile(), dbos.step()(cancel)

    @dbos.workflow()
    async def saga() -> None:
        await run_or_undo(graph, undo)

    dbos.launch()
    # DBOS replaces the loop's thread pool, and shuts it down.
    stack.callback(asyncio.get_running_loop().set_default_executor, ThreadPoolExecutor())
    stack.callback(dbos.destroy)
    return saga


async def timed(run: Run) -> float:
    began = time.perf_counter()
    await run()
    return 1000 * (time.perf_counter() - began)


async def per_second(run: Run, runs: int) -> float:
    left = iter(range(runs))

    async def user() -> None:
        for _ in left:
            await run()

    before = BOOKINGS["made"]
    elapsed = await timed(lambda: asyncio.gather(*(user() for _ in range(CONCURRENCY))))
    if BOOKINGS["made"] - before != runs:
        raise RuntimeError("a run did not book exactly once")
    return 1000 * runs / elapsed


async def read_overhead(sagas: Countermand) -> float:
    """Milliseconds that a declared read adds; an undeclared one is not wrapped."""
    declared, args = read_only(look_up), {"city": "Oslo"}
    async with sagas.transaction():
        return median(
            [
                await timed(lambda: declared.ainvoke(args)) - await timed(lambda: look_up.ainvoke(args))
                for _ in range(200)
            ]
        )


async def soak(run: Run, runs: int) -> list[dict[str, int]]:
    samples: list[dict[str, int]] = []
    for tenth in range(1, 11):
        await per_second(run, runs // 10)
        gc.collect()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // (2**20 if sys.platform == "darwin" else 2**10)
        samples.append({"runs": tenth * (runs // 10), "peak_mb": peak, "objects": len(gc.get_objects())})
    return samples


async def compare(contenders: dict[str, Run], *, rounds: int, runs: int) -> dict[str, Any]:
    figures: dict[str, dict[str, list[float]]] = {name: {"p50_ms": [], "per_second": []} for name in contenders}
    for run in contenders.values():
        await per_second(run, 2)
    for _ in range(rounds):
        latencies = [{name: await timed(run) for name, run in contenders.items()} for _ in range(runs // 4)]
        for name, run in contenders.items():
            figures[name]["p50_ms"].append(median(turn[name] for turn in latencies))
            figures[name]["per_second"].append(await per_second(run, runs))
    ratios = {
        ratio: [ours / theirs for ours, theirs in zip(figures["countermand"][key], figures[PEER][key], strict=True)]
        for ratio, key in (("p50_ratio", "p50_ms"), ("throughput_ratio", "per_second"))
    }
    return {
        **{name: {key: round(median(values), 1) for key, values in own.items()} for name, own in figures.items()},
        **{ratio: round(median(values), 3) for ratio, values in ratios.items()},
        "rounds": ratios,
    }


async def measure(folder: Path, *, quick: bool, soak_runs: int) -> dict[str, Any]:
    async with temporal_local() as client, AsyncExitStack() as stack:
        create_development_key(folder)
        settings = Settings(
            temporal_host=client.service_client.config.target_host, namespace=client.namespace, state_folder=folder
        )
        sagas = await stack.enter_async_context(Countermand(settings=settings))
        saver = await stack.enter_async_context(AsyncSqliteSaver.from_conn_string(str(folder / "threads.db")))
        bare = build(think, use_tool).compile(checkpointer=saver)
        guarded = sagas.wrap(build(think, tools_node(compensable(undo=cancel)(book))).compile(checkpointer=saver))

        async def ours() -> None:
            await guarded.ainvoke(START_STATE, new_thread())

        extras: dict[str, object] = {"read_adds_ms": round(await read_overhead(sagas), 3)}
        if soak_runs:
            extras["memory"] = await soak(ours, soak_runs)
        contenders = {
            "countermand": ours,
            PEER: await on_temporal(stack, settings),
            "bare_langgraph": lambda: bare.ainvoke(START_STATE, new_thread()),
        }
        if dbos := on_dbos(stack, folder):
            contenders["dbos"] = dbos
        return await compare(contenders, rounds=3 if quick else 5, runs=16 if quick else 96) | extras


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="take less than a minute")
    parser.add_argument("--soak", type=int, default=0, metavar="RUNS", help="sample the memory over this many runs")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), quick=options.quick, soak_runs=options.soak))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
