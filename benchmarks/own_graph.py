"""A user's graph under Countermand, against the same graph on temporalio-langgraph, on DBOS, and bare.

A run has the mix of real conversations: 1 write, 4 reads and 6 model calls, all instant. Countermand has a SQLite
checkpointer, an audit log and encryption. The peers need no checkpointer, and have a hand-written saga. What each adds
is measured against the bare graph with and without that checkpointer. ``protocol_floor.py`` shows how much of our
time is Temporal's. All run in this process, in turns.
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
from collections.abc import AsyncGenerator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from statistics import median
from typing import Any

import protocol_floor
from keys import create_keys
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from own_graph_app import (
    BOOKINGS,
    MIX,
    START_STATE,
    HandWrittenSaga,
    book,
    build,
    cancel,
    look_up,
    run_or_undo,
    think,
    tools_node,
    undo_booking,
    use_tool,
)
from temporalio.client import Client, WorkflowHandle
from temporalio.common import RawValue
from temporalio.langgraph import LangGraphPlugin
from temporalio.service import GrpcCompression
from temporalio.worker import Worker

from countermand import Countermand, Settings, compensable, read_only
from countermand.testing import temporal_local
from countermand.tools.adapters.saga_tool import SagaTool

Run = Callable[[], Awaitable[object]]
PEER, CONCURRENCY, DBOS = "temporalio_langgraph", 16, "dbos==3.9.0"

SETTLE = 0.1
"""Seconds between two timed runs, so that none pays for the audit entries that follow another's commit."""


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


def install(requirement: str, folder: Path) -> None:
    """Install a package for this process only."""
    command = [sys.executable, "-m", "uv", "pip", "install", "-q", "--python", sys.executable, requirement]
    subprocess.run([*command, "--target", folder / "site"], check=True)  # noqa: S603 - fixed arguments
    sys.path.append(str(folder / "site"))


def on_dbos(stack: AsyncExitStack, folder: Path) -> Run:
    """DBOS on SQLite."""
    install(DBOS, folder)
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
    """A run may return what is left to wait for, which then counts for the last runs too."""
    left = iter(range(runs))

    async def user() -> None:
        rest = None
        for _ in left:
            rest = await run()
        if isinstance(rest, WorkflowHandle):
            await rest.result()

    before = BOOKINGS["made"]
    elapsed = await timed(lambda: asyncio.gather(*(user() for _ in range(CONCURRENCY))))
    if BOOKINGS["made"] - before != runs * MIX.writes:
        raise RuntimeError("a run did not make each booking exactly once")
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
    p50: dict[str, list[float]] = {name: [] for name in contenders}
    rate: dict[str, list[float]] = {name: [] for name in contenders}
    for run in contenders.values():
        await per_second(run, 2)
    for _ in range(rounds):
        turns = [
            {name: await asyncio.sleep(SETTLE, await timed(run)) for name, run in contenders.items()}
            for _ in range(3 if MIX.model_ms else runs // 4)
        ]
        for name, run in contenders.items():
            p50[name].append(median(turn[name] for turn in turns))
            rate[name].append(await per_second(run, runs))

    def added_vs_dbos(name: str) -> list[float]:
        added = [p50[name][no] - p50["bare_with_checkpointer"][no] for no in range(rounds)]
        return [added[no] / (p50["dbos"][no] - p50["bare"][no]) for no in range(rounds)]

    ratios = {
        "p50_ratio": [p50["countermand"][no] / p50[PEER][no] for no in range(rounds)],
        "throughput_ratio": [rate["countermand"][no] / rate[PEER][no] for no in range(rounds)],
        "added_vs_dbos": added_vs_dbos("countermand"),
        "floor_p50_ratio": [p50["floor"][no] / p50[PEER][no] for no in range(rounds)],
        "floor_throughput_ratio": [rate["floor"][no] / rate[PEER][no] for no in range(rounds)],
        "floor_added_vs_dbos": added_vs_dbos("floor"),
    }
    return {
        **{name: {"p50_ms": round(median(p50[name]), 1), "per_second": round(median(rate[name]), 1)} for name in p50},
        **{ratio: round(median(values), 3) for ratio, values in ratios.items()},
        "rounds": ratios,
    }


@asynccontextmanager
async def application(folder: Path, *tools: SagaTool) -> AsyncGenerator[tuple[Countermand, Settings]]:
    """An application with the defaults, on a Temporal server that its peers can share."""
    async with temporal_local() as client:
        create_keys(folder)
        host = client.service_client.config.target_host
        settings = Settings(temporal_host=host, namespace=client.namespace, state_folder=folder)
        async with Countermand(*tools, name="own-graph", settings=settings) as sagas:
            yield sagas, settings


async def measure(folder: Path, *, quick: bool, soak_runs: int) -> dict[str, Any]:
    guarded_book = compensable(undo=undo_booking, refusals=())(book)
    async with application(folder, guarded_book) as (sagas, settings), AsyncExitStack() as stack:
        saver = await stack.enter_async_context(AsyncSqliteSaver.from_conn_string(str(folder / "threads.db")))
        bare, saving = build(think, use_tool).compile(), build(think, use_tool).compile(checkpointer=saver)
        client = await sagas.client()
        guarded = sagas.wrap(build(think, tools_node(guarded_book)).compile(checkpointer=saver), reads=[look_up.name])
        plain = await Client.connect(
            settings.temporal_host, namespace=settings.namespace, grpc_compression=GrpcCompression.NONE
        )
        await stack.enter_async_context(protocol_floor.worker(plain))

        async def ours() -> object:
            result: Any = await guarded.ainvoke(START_STATE, new_thread())
            return client.get_workflow_handle(result.report.id, result_type=RawValue)

        extras: dict[str, object] = {"read_adds_ms": round(await read_overhead(sagas), 3)}
        if soak_runs:
            extras["memory"] = await soak(ours, soak_runs)
        contenders = {
            "countermand": ours,
            PEER: await on_temporal(stack, settings),
            "floor": protocol_floor.runner(plain, saver),
            "dbos": on_dbos(stack, folder),
            "bare_with_checkpointer": lambda: saving.ainvoke(START_STATE, new_thread()),
            "bare": lambda: bare.ainvoke(START_STATE),
        }
        return await compare(contenders, rounds=3 if quick else 5, runs=16 if quick else 96) | extras


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="take less than a minute")
    parser.add_argument("--soak", type=int, default=0, metavar="RUNS", help="sample the memory over this many runs")
    parser.add_argument("--writes", type=int, default=1, help="how many writes each run makes")
    parser.add_argument("--model-ms", type=int, default=0, help="how long each model call takes")
    options = parser.parse_args()
    MIX.writes, MIX.model_ms = options.writes, options.model_ms
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), quick=options.quick, soak_runs=options.soak))
    print(json.dumps(results) if options.json else "\n".join(f"{name:22} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
