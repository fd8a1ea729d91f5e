# LangGraph's graphs are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Healthy runs that arrive all at once, with the default options: how they end, and how long the last one takes.

Each has one instant write. The provider's ledger judges: it must have exactly the writes of the runs that committed.

- ``burst``: from one event loop. ``threads``: from 500 threads.
- ``lock``: all take one lock. ``limit``: all count against one daily limit.
- ``batch``: they are the lines of a batch. ``chats``: each is the first message of a chat.
- ``hanging``: the p95 of other runs while the undos of one provider hang, against their usual p95.
"""

import argparse
import asyncio
import json
import resource
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from statistics import quantiles
from typing import Any

from langchain.agents import create_agent
from langchain_core.tools import StructuredTool
from own_graph import application, timed

from countermand import (
    Call,
    Countermand,
    Limit,
    Limits,
    Money,
    Overloaded,
    Policy,
    SagaRolledBack,
    compensable,
)
from countermand.testing import ScriptedModel
from countermand.tools.adapters.saga_tool import SagaTool

SIZES = {
    "burst": 5_000,
    "threads": 5_000,
    "lock": 500,
    "limit": 1_000,
    "batch": 2_000,
    "chats": 500,
    "hanging": 200,
}
PRICED = {"limit", "hanging"}
THREADS, HANGING_UNDOS, PROGRESS_EVERY = 500, 20, 10
REQUEST: Any = {"messages": ["A ticket"]}

SOLD: list[str] = []
RECOVERED = threading.Event()


def refund(_call: Call) -> None:
    SOLD.pop()


def tool_for(scenario: str) -> SagaTool:
    def price(_call: Call) -> Money:
        return Money(amount=100, currency="eur")

    def sell(show: str) -> str:
        """Sell a ticket."""
        SOLD.append(show)
        return show

    async def asell(show: str) -> str:
        return sell(show)

    declare = compensable(
        undo=refund,
        refusals=(),
        locks="stock" if scenario == "lock" else (),
        price=price if scenario in PRICED else None,
    )
    return declare(StructuredTool.from_function(sell, None if scenario == "threads" else asell))


@compensable(undo=lambda _: RECOVERED.wait(), refusals=())
async def hold(show: str) -> str:
    """Hold a ticket at a provider whose undos hang."""
    return show


def agent_for(scenario: str, sagas: Countermand, sell: SagaTool) -> Any:  # noqa: ANN401 - a graph
    policy = Policy(limits=Limits(day=Limit(count=1_000_000))) if scenario in PRICED else None
    model = ScriptedModel.calling("sell", {"show": "Peer Gynt"})
    return sagas.wrap(create_agent(model, [sell]), policy=policy)


@contextmanager
def counted(endings: Counter[str]) -> Generator[None]:
    """Count how the run in the block ends."""
    try:
        yield
    except Overloaded:
        endings["turned away"] += 1
    except SagaRolledBack as error:
        endings[f"{error.report.state}: {error.report.cause and error.report.cause.message}"] += 1
    except Exception as error:  # noqa: BLE001 - it is a result of the benchmark
        endings[f"{type(error).__name__}: {error.__cause__!r}"] += 1
    else:
        endings["committed"] += 1


async def all_at_once(scenario: str, sagas: Countermand, agent: Any, runs: int) -> Counter[str]:  # noqa: ANN401 - a graph
    endings = Counter[str]()

    async def in_task() -> None:
        with counted(endings):
            await agent.ainvoke(REQUEST)

    def in_thread(_number: int) -> None:
        with counted(endings):
            agent.invoke(REQUEST)

    if scenario == "batch":
        lines = [f"Ticket {number}" for number in range(runs)]
        reports = await sagas.arun_batch(lines, graph=sagas.serve(agent, name="tickets"), again=True)
        endings.update(str(line.ending) for line in reports)
    elif scenario == "chats":
        served = sagas.serve(agent, name="tickets")
        turns = await asyncio.gather(
            *(sagas.chat(served).asay("A ticket") for _ in range(runs)), return_exceptions=True
        )
        endings.update(type(turn).__name__ if isinstance(turn, BaseException) else turn.ending for turn in turns)
    elif scenario == "threads":
        with ThreadPoolExecutor(THREADS) as threads:
            await asyncio.to_thread(list, threads.map(in_thread, range(runs)))
    else:
        await asyncio.gather(*(in_task() for _ in range(runs)))
    return endings


async def p95_of(run: Callable[[], Awaitable[object]], runs: int) -> float:
    return quantiles([await timed(run) for _ in range(runs)], n=20)[-1]


async def beside_hanging_undos(sagas: Countermand, agent: Any, runs: int) -> dict[str, object]:  # noqa: ANN401 - a graph
    async def roll_back() -> None:
        with suppress(SagaRolledBack):
            async with sagas.transaction():
                await hold.ainvoke({"show": "Brand"})
                raise ValueError

    await agent.ainvoke(REQUEST)
    usual = await p95_of(lambda: agent.ainvoke(REQUEST), runs)
    rollbacks = asyncio.gather(*(roll_back() for _ in range(HANGING_UNDOS)))
    try:
        meanwhile = await p95_of(lambda: agent.ainvoke(REQUEST), runs)
    finally:
        RECOVERED.set()
        await rollbacks
    return {"usual_p95_ms": round(usual), "p95_ms": round(meanwhile), "p95_ratio": round(meanwhile / usual, 2)}


async def show_progress(runs: int) -> None:
    began = time.monotonic()
    while True:
        await asyncio.sleep(PROGRESS_EVERY)
        print(f"{time.monotonic() - began:4.0f} s: {len(SOLD)} of {runs} writes", file=sys.stderr)


@contextmanager
def busy_process() -> Generator[None]:
    with subprocess.Popen([sys.executable, "-c", "while True: pass"]) as spinning:
        try:
            yield
        finally:
            spinning.kill()


async def measure(folder: Path, scenario: str, runs: int, busy: int) -> dict[str, object]:
    sell = tool_for(scenario)
    async with application(folder, sell) as (sagas, _):
        agent = agent_for(scenario, sagas, sell)
        if scenario == "hanging":
            return await beside_hanging_undos(sagas, agent, runs)
        with ExitStack() as stack:
            for _ in range(busy):
                stack.enter_context(busy_process())
            stack.callback(asyncio.create_task(show_progress(runs)).cancel)
            began = time.monotonic()
            endings = await all_at_once(scenario, sagas, agent, runs)
            seconds = time.monotonic() - began
    return {
        "endings": dict(endings),
        "ledger_agrees": len(SOLD) == endings["committed"],
        "seconds": round(seconds),
        "commits_per_second": round(endings["committed"] / seconds, 1),
        "peak_mb": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // (2**20 if sys.platform == "darwin" else 2**10),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("scenario", choices=SIZES)
    parser.add_argument("--runs", type=int, help=f"how many; by default {SIZES}")
    parser.add_argument("--busy", type=int, default=0, metavar="N", help="run beside this many busy processes")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    runs = options.runs or SIZES[options.scenario]
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), options.scenario, runs, options.busy))
    print(json.dumps(results) if options.json else "\n".join(f"{name:20} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
