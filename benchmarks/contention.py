"""What sharing data costs, each figure paired in one run, with the default options and the audit log.

``locked_throughput_ratio``: sagas that take a lock on separate keys, against the same sagas without locks.
``lock_ratio``: the latency that taking and releasing a free lock adds, against that of one more ordinary step.
"""

import argparse
import asyncio
import json
import tempfile
from datetime import timedelta
from pathlib import Path
from statistics import median
from time import perf_counter
from uuid import uuid4

from keys import create_keys
from temporalio.client import Client

from countermand import FrozenModel, Policy, SagaState, Toolset, compensable
from countermand.payloads.encryption import load_cipher
from countermand.runtime.worker import build_worker
from countermand.saga import AuditLog, SagaOptions
from countermand.testing.servers import temporal_local
from tests.support.plans import Plan, PlannedSaga, PlannedStep, PlansPlugin

CONCURRENCY = 32
PATIENT = timedelta(minutes=2)


class Item(FrozenModel):
    """What a saga locks."""

    no: int


@compensable(undo=lambda _: None, refusals=(), timeout=PATIENT)
async def ordinary(no: int) -> Item:
    """Do nothing."""
    return Item(no=no)


@compensable(undo=lambda _: None, locks="item:{args.no}", refusals=(), timeout=PATIENT)
async def locking(no: int) -> Item:
    """Do nothing, under a lock."""
    return Item(no=no)


async def seconds_of(client: Client, *tools: str, no: int = 0) -> float:
    """Run one saga."""
    began = perf_counter()
    steps = tuple(PlannedStep(tool=tool, args={"no": no}) for tool in tools)
    plan = Plan(steps=steps, policy=Policy(check_ownership=False), options=SagaOptions(visibility=True))
    report = await client.execute_workflow(PlannedSaga.run, plan, id=f"saga-{uuid4().hex}", task_queue="bench")
    if report.state is not SagaState.COMMITTED:
        raise SystemExit(f"a saga did not commit: {report.cause}")
    return perf_counter() - began


async def throughput(client: Client, each: int, tool: str) -> float:
    """Sagas per second. Each stays open for another step after that of the tool."""

    async def customer(no: int) -> None:
        for _ in range(each):
            await seconds_of(client, tool, "ordinary", no=no)

    began = perf_counter()
    await asyncio.gather(*map(customer, range(CONCURRENCY)))
    return CONCURRENCY * each / (perf_counter() - began)


async def one_round(client: Client, size: int, *, order: int) -> dict[str, float]:
    """Measure all pairs; with an ``order`` of -1, the second of a pair comes first."""
    by_tool = {tool: await throughput(client, size, tool) for tool in ("locking", "ordinary")[::order]}
    plans = (["ordinary"], ["ordinary"] * 3, ["locking"])
    samples = [[await seconds_of(client, *plan) for plan in plans] for _ in range(8 * size)]
    base, longer, locked = (1000 * median(seconds) for seconds in zip(*samples, strict=True))
    step_ms, lock_ms = (longer - base) / 2, locked - base
    return {
        "locked_per_second": by_tool["locking"],
        "unlocked_per_second": by_tool["ordinary"],
        "locked_throughput_ratio": by_tool["locking"] / by_tool["ordinary"],
        "step_ms": step_ms,
        "lock_ms": lock_ms,
        "lock_ratio": lock_ms / step_ms,
    }


async def measure(folder: Path, *, quick: bool) -> dict[str, list[float]]:
    """Each figure's value in each round."""
    create_keys(folder)
    tools = Toolset(ordinary, locking)
    plugin = PlansPlugin(tools, audit=AuditLog.in_folder(folder), cipher=load_cipher(folder))
    async with temporal_local(plugin) as client, build_worker(client, task_queue="bench"):
        await seconds_of(client, "ordinary")
        await throughput(client, 1, "locking")
        rounds = [await one_round(client, 2 if quick else 6, order=(-1) ** no) for no in range(3 if quick else 6)]
    return {name: [round(figures[name], 2) for figures in rounds] for name in rounds[0]}


def main() -> None:
    """Run the benchmark, and print its figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="run fewer sagas and rounds")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        rounds = asyncio.run(measure(Path(folder), quick=options.quick))
    medians = {name: median(values) for name, values in rounds.items()}
    lines = (f"{name}: {value:.2f}" for name, value in medians.items())
    print(json.dumps({**medians, "rounds": rounds}) if options.json else "\n".join(lines))


if __name__ == "__main__":
    main()
