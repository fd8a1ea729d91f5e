"""The cost of auditing a saga: the reference article's plan with and without an audit, alternating in one run.

    python benchmarks/audited.py [--quick] [--json]

Latency is measured until the saga's result, which does not wait for the audit; throughput until the last receipt is
logged.
"""

import asyncio
import json
import os
import sys
import tempfile
import uuid
from collections.abc import AsyncGenerator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Annotated

from article import bench_pay, bench_provision, bench_route, plan, world_at
from cyclopts import App, Parameter
from temporalio.client import Client

from countermand import PlannedSaga
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.process import run_servers
from countermand.runtime.embedded.servers import Ports
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.requests import if_found
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.workflow_ids import AUDIT
from countermand.settings import Settings

ROUNDS = 5
CONCURRENCY = 20
QUEUE = "audited"

app = App(help=__doc__)


@dataclass(frozen=True)
class Figures:
    """Medians over the rounds, and the one-minute load average at the end. Ratios are audited to unaudited."""

    p50_ms: float
    p50_ms_without: float
    p50_ratio: float
    per_s: float
    per_s_without: float
    throughput_ratio: float
    load: float


@app.default
def main(*, quick: bool = False, as_json: Annotated[bool, Parameter(name="--json", negative="")] = False) -> None:
    """Measure.

    Args:
        quick: A quarter of the sagas.
        as_json: Print one JSON object.
    """
    serial, crowd = (10, 50) if quick else (40, 200)
    figures = asdict(asyncio.run(compare(serial, crowd)))
    if as_json:
        print(json.dumps(figures))
    else:
        for name, value in figures.items():
            print(f"{name:20}{value:10.2f}")
    sys.stdout.flush()
    # A process with a Temporal worker sometimes aborts at interpreter shutdown.
    os._exit(0)


async def compare(serial: int, crowd: int) -> Figures:
    """Run both alternately; the first one changes each round."""
    times: dict[bool, list[float]] = {True: [], False: []}
    rates: dict[bool, list[float]] = {True: [], False: []}
    async with worker() as client:
        for turn in range(ROUNDS + 1):
            order = (True, False) if turn % 2 else (False, True)
            alone = [{audit: await timed(one(client, audit=audit)) for audit in order} for _ in range(serial)]
            together = {audit: crowd / await timed(many(client, crowd, audit=audit)) for audit in order}
            if turn:
                # The first round is a warm-up.
                for audit in order:
                    times[audit].append(1000 * median(took[audit] for took in alone))
                    rates[audit].append(together[audit])
            print(f"round {turn} of {ROUNDS}", file=sys.stderr)
    p50, rate = ({audit: median(values) for audit, values in one.items()} for one in (times, rates))
    return Figures(
        p50_ms=p50[True],
        p50_ms_without=p50[False],
        p50_ratio=p50[True] / p50[False],
        per_s=rate[True],
        per_s_without=rate[False],
        throughput_ratio=rate[True] / rate[False],
        load=os.getloadavg()[0],
    )


@asynccontextmanager
async def worker() -> AsyncGenerator[Client]:
    """Run the embedded servers, a worker without an audit log, and one with a log on disk, synced at every commit."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "logs").mkdir()
        create_development_key(folder)
        log = AuditLog.in_folder(folder)
        stack.callback(log.close)
        ports, settings = Ports().with_free_ports(), Settings()
        await stack.enter_async_context(
            run_servers(servers.temporal(settings, ports, folder), servers.world(ports, folder))
        )
        endpoints = servers.endpoints_of(settings, ports)
        await stack.enter_async_context(world_at(endpoints.world_url))
        clients: dict[bool, Client] = {}
        for audit in (True, False):
            plugin = CountermandPlugin(Toolset(bench_pay, bench_provision, bench_route), audit=log if audit else None)
            clients[audit] = await Client.connect(
                endpoints.temporal_host, namespace=endpoints.namespace, plugins=[plugin]
            )
            await stack.enter_async_context(build_worker(clients[audit], task_queue=f"{QUEUE}-{audit}"))
        yield clients[False]


async def one(client: Client, *, audit: bool) -> str:
    """Run one saga until its result; returns its id."""
    saga = uuid.uuid4().hex
    await client.execute_workflow(PlannedSaga.run, plan(saga), id=saga, task_queue=f"{QUEUE}-{audit}")
    return saga


async def many(client: Client, sagas: int, *, audit: bool) -> None:
    """Run sagas, 20 at a time, until all have ended and, if audited, are logged."""
    free = asyncio.Semaphore(CONCURRENCY)

    async def whole() -> None:
        async with free:
            saga = await one(client, audit=audit)
        # The saga's result came after its receipt, unless the log was slow.
        handed_over = client.get_workflow_handle(f"{AUDIT}{saga}")
        if audit and await if_found(handed_over.describe()) is not None:
            await handed_over.result()

    await asyncio.gather(*(whole() for _ in range(sagas)))


async def timed(work: Awaitable[object]) -> float:
    """Return the duration in seconds."""
    began = perf_counter()
    await work
    return perf_counter() - began


if __name__ == "__main__":
    app()
