"""Compare a ``PlannedSaga`` with plain temporalio, both running the reference article's workflow.

Both make the same provider calls with the same retry policy, worker options and server: three forward steps, of which
the third is always refused and the other two are undone. They alternate in each of five rounds, so that other load on
the machine slows both; ratios compare the medians over the rounds.

The saga runs with the defaults, which include the audit log.

With ``--others``, the same work is also done by the plain code on a default dev server, and by DBOS on SQLite.
"""

import argparse
import asyncio
import json
import os
import sys
import tempfile
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from time import perf_counter

from article import bench_pay, bench_provision, bench_route, plan, undo_ms, world_at
from keys import create_keys
from plain import ACTIVITIES, PlainArticle
from pydantic import BaseModel
from rivals.processes import interpreter, start_desk
from temporalio.client import Client
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.plugin import SimplePlugin
from temporalio.testing import WorkflowEnvironment
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner, SandboxRestrictions

from countermand.payloads.encryption import load_cipher
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.endpoints import ServerEndpoints
from countermand.runtime.embedded.servers import ServerPorts, run_servers
from countermand.runtime.worker import build_worker
from countermand.saga import AuditLog
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings
from order_desk.testing import WorldUnderTest
from tests.support.plans import PlannedSaga, PlansPlugin

ROUNDS = 5
CONCURRENCY = 50

DBOS = Path(__file__).parent / "rivals" / "contenders" / "dbos_article.py"

_PLAIN_SANDBOX = SandboxedWorkflowRunner(
    SandboxRestrictions.default.with_passthrough_modules("plain", "beartype", "_pytest")
)
"""Like ours, it does not import the workflow's module again for each run, nor the hooks of our dependencies."""


class Size(BaseModel):
    """Sagas per round: one at a time, and at concurrency 50."""

    serial: int
    crowd: int


FULL = Size(serial=40, crowd=250)
QUICK = Size(serial=10, crowd=50)


@dataclass
class Contender:
    """One implementation and its measurements, one value per round, in milliseconds or sagas per second.

    ``client`` is None for a process of its own, of which only the durations are known.
    """

    name: str
    run: Callable[[str], Awaitable[object]]
    client: Client | None = None
    p50: list[float] = field(default_factory=list)
    p95: list[float] = field(default_factory=list)
    throughput: list[float] = field(default_factory=list)
    undo: list[float] = field(default_factory=list)
    last: str = ""

    async def once(self) -> float:
        """Run one saga; returns its duration in milliseconds."""
        self.last = self._new_id()
        took = await _timed(self.run(self.last))
        if self.client is not None:
            self.undo.append(undo_ms())
        return took

    async def crowd(self, sagas: int) -> float:
        """Run sagas, 50 at a time; returns the rate per second."""
        return sagas / (await _timed(self._crowd(sagas)) / 1000)

    async def figures(self) -> dict[str, float]:
        """The results, with the history size of the last saga."""
        figures = {"p50_ms": median(self.p50), "p95_ms": median(self.p95), "per_s": median(self.throughput)}
        if self.client is not None:
            described = await self.client.get_workflow_handle(self.last).describe()
            info = described.raw_description.workflow_execution_info
            figures |= {
                "undo_p50_ms": _percentile(self.undo, 50),
                "undo_p95_ms": _percentile(self.undo, 95),
                "events": info.history_length,
                "history_bytes": info.history_size_bytes,
            }
        return figures

    async def _crowd(self, sagas: int) -> None:
        free = asyncio.Semaphore(CONCURRENCY)

        async def run_one() -> None:
            async with free:
                await self.run(self._new_id())

        await asyncio.gather(*(run_one() for _ in range(sagas)))

    def _new_id(self) -> str:
        return f"{self.name.replace('_', '-')}-{uuid.uuid4().hex[:16]}"


async def compare(size: Size, *, others: bool) -> tuple[dict[str, dict[str, float]], dict[str, list[float]]]:
    """Run all contenders in turn; returns the figures of each by name, and the ratios of each round."""
    async with contenders(others=others) as running:
        for contender in running:
            await contender.run(f"warm-{contender.name}")
        for turn in range(ROUNDS):
            # The order changes each round, since the first run affects the second.
            await _round(running if turn % 2 else running[::-1], size)
            print(f"round {turn + 1} of {ROUNDS}", file=sys.stderr)
        saga, plain, *_ = running
        rounds = {
            "p50_ratio": _ratios(saga.p50, plain.p50),
            "throughput_ratio": _ratios(saga.throughput, plain.throughput),
        }
        return {contender.name: await contender.figures() for contender in running}, rounds


async def _round(order: Sequence[Contender], size: Size) -> None:
    alone = [[await contender.once() for contender in order] for _ in range(size.serial)]
    for contender, times in zip(order, zip(*alone, strict=True), strict=True):
        contender.p50.append(_percentile(times, 50))
        contender.p95.append(_percentile(times, 95))
    for contender in order:
        contender.throughput.append(await contender.crowd(size.crowd))


@asynccontextmanager
async def contenders(*, others: bool = False) -> AsyncGenerator[list[Contender]]:
    """Run the embedded servers and a worker for each implementation."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "logs").mkdir()
        ports, settings = ServerPorts().with_free_ports(), Settings()
        await stack.enter_async_context(
            run_servers(servers.temporal(settings, ports, folder), servers.world(ports, folder))
        )
        endpoints = servers.endpoints_of(settings, ports)
        await stack.enter_async_context(world_at(endpoints.world_url))
        create_keys(folder)
        running = [
            await _planned("saga", stack, endpoints, folder),
            await _plain("plain", stack, endpoints.temporal_host, endpoints.namespace),
        ]
        if others:
            default = await WorkflowEnvironment.start_local(
                dev_server_existing_path=str(Path(sys.executable).with_name("temporal")),
                dev_server_extra_args=["--output", "none"],
                dev_server_log_level="error",
            )
            await stack.enter_async_context(default)
            host = default.client.service_client.config.target_host
            running.append(await _plain("plain_default_server", stack, host, "default"))
            # The other process has its own way to call the provider.
            await WorldUnderTest(endpoints.world_url).fault("dns.register", "decline")
            dbos = await start_desk(interpreter(DBOS), DBOS, folder, {"WORLD_URL": endpoints.world_url})
            stack.push_async_callback(dbos.kill)
            running.append(Contender("dbos", partial(dbos.ask, "place")))
        yield running


async def _planned(name: str, stack: AsyncExitStack, endpoints: ServerEndpoints, folder: Path) -> Contender:
    tools = Toolset(bench_pay, bench_provision, bench_route)
    plugin = PlansPlugin(tools, audit=AuditLog.in_folder(folder), cipher=load_cipher(folder))
    client = await Client.connect(endpoints.temporal_host, namespace=endpoints.namespace, plugins=[plugin])
    await stack.enter_async_context(build_worker(client, task_queue=name))

    async def run(saga: str) -> object:
        return await client.execute_workflow(PlannedSaga.run, plan(saga), id=saga, task_queue=name)

    return Contender(name, run, client)


async def _plain(name: str, stack: AsyncExitStack, host: str, namespace: str) -> Contender:
    plugin = SimplePlugin(
        name,
        data_converter=pydantic_data_converter,
        workflows=[PlainArticle],
        activities=ACTIVITIES,
        workflow_runner=_PLAIN_SANDBOX,
    )
    client = await Client.connect(host, namespace=namespace, plugins=[plugin])
    await stack.enter_async_context(build_worker(client, task_queue=name))

    async def run(saga: str) -> object:
        return await client.execute_workflow(PlainArticle.run, saga, id=saga, task_queue=name)

    return Contender(name, run, client)


async def _timed(work: Awaitable[object]) -> float:
    """Return the duration in milliseconds."""
    began = perf_counter()
    await work
    return (perf_counter() - began) * 1000


def _ratios(values: Sequence[float], peer: Sequence[float]) -> list[float]:
    return [ours / theirs for ours, theirs in zip(values, peer, strict=True)]


def _percentile(values: Sequence[float], percent: int) -> float:
    return quantiles(values, n=100, method="inclusive")[percent - 1]


RATIOS = {"p50_ratio": "p50_ms", "p95_ratio": "p95_ms", "throughput_ratio": "per_s", "undo_p50_ratio": "undo_p50_ms"}

TITLES = {
    "p50_ms": "p50, one at a time (ms)",
    "p95_ms": "p95, one at a time (ms)",
    "per_s": "sagas/s, 50 at a time",
    "undo_p50_ms": "refused to all undone, p50 (ms)",
    "undo_p95_ms": "refused to all undone, p95 (ms)",
    "events": "history events",
    "history_bytes": "history bytes",
}


def show(figures: Mapping[str, Mapping[str, float]]) -> None:
    """Print the figures as a table."""
    print(f"{'':34}" + "".join(f"{name:>22}" for name in figures) + f"{'saga/plain':>12}")
    for figure, title in TITLES.items():
        cells = (f"{contender[figure]:,.1f}" if figure in contender else "" for contender in figures.values())
        ratio = figures["saga"][figure] / figures["plain"][figure]
        print(f"{title:34}" + "".join(f"{cell:>22}" for cell in cells) + f"{ratio:>12.2f}")


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="run fewer sagas per round")
    parser.add_argument("--others", action="store_true", help="also run DBOS, and plain code on a default dev server")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    figures, rounds = asyncio.run(compare(QUICK if options.quick else FULL, others=options.others))
    if options.json:
        ratios = {name: figures["saga"][figure] / figures["plain"][figure] for name, figure in RATIOS.items()}
        print(json.dumps({**ratios, **figures, "rounds": rounds}))
    else:
        show(figures)
    sys.stdout.flush()
    # A process with a Temporal worker sometimes aborts at interpreter shutdown.
    os._exit(0)


if __name__ == "__main__":
    main()
