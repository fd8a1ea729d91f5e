"""A batch of the demo's graph on the embedded servers: agent runs per second, memory, and the effect on chat turns.

Each worker is a process that serves chats, batches, and the same graph without sagas (``plain_agent``). The plain graph
and the batch alternate, so that other load on the machine slows both. Chat turns are sequential quotes, first
alone and then during a batch.
"""

import argparse
import asyncio
import gc
import json
import os
import sys
import tempfile
import uuid
from collections import defaultdict
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from statistics import median, quantiles
from time import perf_counter
from typing import override

from keys import create_keys
from langchain_core.callbacks import AsyncCallbackHandler
from langchain_core.tracers.context import register_configure_hook
from plain_agent import PLAIN_GRAPH, PlainAgent, ask, call_tool, plain_graph
from temporalio.client import Client
from temporalio.langgraph import LangGraphPlugin
from temporalio.service import GrpcCompression
from temporalio.worker import Worker
from temporalio.worker.workflow_sandbox import SandboxedWorkflowRunner, SandboxRestrictions

from countermand import SagaState
from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchSettings
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.served_graph import queue_of_runs
from countermand.agents.chat.serving.graph_host import HostedGraph
from countermand.agents.chat.serving.graph_state import describe_graph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.payloads.encryption import load_cipher
from countermand.runtime.databases import open_checkpoints
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.servers import READY_PREFIX, EmbeddedServer, ServerPorts, run_servers
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import SHORT_DRAIN, graph_worker, plugin_of, run_workers
from countermand.saga import SagaOptions
from countermand.saga.audit.log import AuditLog
from countermand.saga.model.ids import queue_of_batches
from countermand.settings import Queues, Settings
from order_desk import agents
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO, ORDER_DESK

QUEUE, PLAIN_QUEUE = "bench", "bench-plain"
ORDER = "a small environment in eu-west for ada@example.com at"
ROUNDS = 3
QUICK_LINES = 48
PLAIN_LINES = 500
WARM_UP = 10
CLUSTER_QUOTA = 1_000_000
AT_END = 3
DESK = describe_graph(agents.desk, ORDER_DESK.graph_name, timedelta(seconds=30), DEMO)


@dataclass(eq=False)
class SlowModel(AsyncCallbackHandler):
    """Delays every model call, in the batch and in the plain graph alike."""

    milliseconds: int

    # For each event of a sync tool, LangChain would start an event loop, which looks at every task of the process.
    ignore_chain = ignore_llm = ignore_agent = True  # pyright: ignore[reportAssignmentType, reportIncompatibleMethodOverride]

    @override
    async def on_chat_model_start(self, *args: object, **kwargs: object) -> None:
        await asyncio.sleep(self.milliseconds / 1000)


async def serve(address: str, world_url: str, folder: Path, model_ms: int, queues: Queues) -> None:
    """Run a worker until it is killed."""
    if model_ms:
        # A hook reaches every run of this process. The callbacks of an enclosing config would miss the served graph,
        # which has a config of its own.
        handler = ContextVar("slow_model", default=SlowModel(model_ms))  # noqa: B039 - shared on purpose
        register_configure_hook(handler, inheritable=True)
    threads = open_checkpoints(Settings(state_folder=folder))
    plugin = CountermandPlugin(DEMO, audit=AuditLog.in_folder(folder), checkpointer=threads, cipher=load_cipher(folder))
    # As in ``countermand worker``. The plain graph shares this client.
    client = await Client.connect(
        address, namespace=Settings().namespace, plugins=[plugin], grpc_compression=GrpcCompression.NONE
    )
    plain = Worker(
        client,
        task_queue=PLAIN_QUEUE,
        workflows=[PlainAgent],
        activities=[ask, call_tool],
        # As for our workflows: otherwise the sandbox would import the module again for each run.
        workflow_runner=SandboxedWorkflowRunner(
            SandboxRestrictions.default.with_passthrough_modules("plain_agent", "beartype")
        ),
        plugins=[LangGraphPlugin(graphs={PLAIN_GRAPH: plain_graph()})],
    )
    plugin_of(client).graphs.add(DESK.name, HostedGraph(agents.desk))
    batches = queue_of_batches(QUEUE)
    turn_queues = {"chats": [QUEUE], "batches": [batches], "all": [QUEUE, batches]}[queues]
    workers = run_workers(client, task_queue=QUEUE, queues=queues)
    async with providers_at(world_url), workers, plain, AsyncExitStack() as stack:
        for queue in turn_queues:
            runs = queue_of_runs(queue, DESK.name)
            await stack.enter_async_context(graph_worker(client, runs, deployment=None, drain=SHORT_DRAIN))
        # As in ``countermand worker``. The plain graph runs in this process too.
        gc.freeze()
        gc.set_threshold(20_000)
        print(f"{READY_PREFIX}serving", flush=True)
        await asyncio.Event().wait()


@dataclass
class Bench:
    """The client and workers of a benchmark."""

    client: Client
    workers: list[EmbeddedServer]
    concurrency: int = 32
    memory: dict[int, list[float]] = field(default_factory=dict[int, list[float]])

    async def run_batch(self, count: int) -> float:
        """Run a batch, which must commit every line; returns lines per second."""
        self.memory.clear()
        began = perf_counter()
        batch = await self.begin(_orders(count))
        status = None
        async for status, _ in batches.watch(self.client, batch):
            self._weigh(status.ended, count, perf_counter() - began)
        if status is None or status.states != {SagaState.COMMITTED: count}:
            raise RuntimeError(f"not all lines committed: {status}")
        return count / (perf_counter() - began)

    async def begin(self, lines: list[BatchLine]) -> str:
        """Start a batch of orders."""
        batch = f"bench-{uuid.uuid4().hex[:8]}"
        settings = BatchSettings(
            model="stub",
            graph=DESK,
            concurrency=self.concurrency,
            options=SagaOptions(),
        )
        await batches.start(self.client, batch, lines, settings, task_queue=queue_of_batches(QUEUE))
        return batch

    async def plain(self, count: int) -> float:
        """Run the same graph without sagas; returns runs per second."""
        free = asyncio.Semaphore(self.concurrency)

        async def place(n: int) -> None:
            async with free:
                name = f"plain-{uuid.uuid4().hex[:16]}"
                said = await self.client.execute_workflow(PlainAgent.run, _order(n), id=name, task_queue=PLAIN_QUEUE)
                if not said.startswith("Placed"):
                    raise RuntimeError(f"an order was not placed: {said}")

        began = perf_counter()
        await asyncio.gather(*(place(n) for n in range(count)))
        return count / (perf_counter() - began)

    async def quotes(self, count: int) -> list[float]:
        """Run ``count`` sequential chat turns; returns their durations in milliseconds."""
        chat = ChatClient(
            client=self.client,
            task_queue=QUEUE,
            session=f"chat-{uuid.uuid4().hex[:8]}",
            graph=DESK,
            model="stub",
        )
        times: list[float] = []
        for _ in range(count):
            began = perf_counter()
            turn = await chat.result(await chat.say(SendMessageRequest(text=_order(0))))
            if turn.ending != "no_effect":
                raise RuntimeError(f"a quote has failed: {turn.text}")
            times.append((perf_counter() - began) * 1000)
        return times

    def _weigh(self, ended: int, count: int, seconds: float) -> None:
        """Record and print the resident memory of this process and the workers at each quarter of the batch."""
        place = ended * 4 // count - 1
        if place >= 0 and (place == AT_END or place not in self.memory):
            pids = [worker.process.pid for worker in self.workers if worker.process]
            self.memory[place] = [_resident_mb(os.getpid()), *map(_resident_mb, pids)]
            memory = ", ".join(f"{mb:.0f}" for mb in self.memory[place])
            print(f"{ended:,} lines: {ended / seconds:.1f} per second; driver and workers {memory} MB", file=sys.stderr)


def _orders(count: int) -> list[BatchLine]:
    return [BatchLine(number=n, id=str(n), text=_order(n)) for n in range(1, count + 1)]


def _order(number: int) -> str:
    return f"{ORDER} h{number}.{uuid.uuid4().hex[:8]}.example.dev"


def _resident_mb(pid: int) -> float:
    status = Path(f"/proc/{pid}/status").read_text("utf-8")
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


@asynccontextmanager
async def bench(workers: int, *, apart: bool = False, model_ms: int = 0) -> AsyncGenerator[Bench]:
    """Run the embedded servers and workers; with ``apart``, separate workers for chats and for batches."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "logs").mkdir()
        create_keys(folder)
        ports, settings = ServerPorts().with_free_ports(), Settings()
        endpoints = servers.endpoints_of(settings, ports)
        await stack.enter_async_context(
            run_servers(servers.temporal(settings, ports, folder), servers.world(ports, folder))
        )
        kinds: tuple[Queues, ...] = ("chats", "batches") if apart else ("all",)
        serving = [
            _worker(
                f"{no}-{queues}",
                folder,
                endpoints.temporal_host,
                endpoints.world_url,
                str(folder),
                str(model_ms),
                queues,
            )
            for no in range(workers)
            for queues in kinds
        ]
        await stack.enter_async_context(run_servers(*serving))
        # The default quota is too small for the whole batch.
        await WorldUnderTest(endpoints.world_url).seed(cluster_quota=CLUSTER_QUOTA)
        threads = stack.enter_context(closing(open_checkpoints(Settings(state_folder=folder))))
        audit = stack.enter_context(closing(AuditLog.in_folder(folder)))
        plugin = CountermandPlugin(DEMO, audit=audit, checkpointer=threads, cipher=load_cipher(folder))
        client = await Client.connect(endpoints.temporal_host, namespace=endpoints.namespace, plugins=[plugin])
        yield Bench(client, serving)


def _worker(name: str, folder: Path, *where: str) -> EmbeddedServer:
    async def healthy() -> bool:
        return READY_PREFIX in server.output()

    command = [sys.executable, __file__, "--serve", *where]
    if where[-1] == "batches":
        command = [*servers.LOW_PRIORITY, *command]
    server = EmbeddedServer(name, command, healthy, folder / "logs" / f"{name}.log")
    return server


async def rates(lines: int, workers: int, concurrency: int, model_ms: int, count: int) -> dict[str, list[float]]:
    """Measure the batch and the plain graph in turn, ``count`` times; returns each figure for each round."""
    rounds: defaultdict[str, list[float]] = defaultdict(list)
    async with bench(workers, model_ms=model_ms) as running:
        await asyncio.gather(running.run_batch(WARM_UP), running.plain(WARM_UP))
        running.concurrency = concurrency
        for _ in range(count):
            plain, batch = await running.plain(min(lines, PLAIN_LINES)), await running.run_batch(lines)
            driver, *served = running.memory[AT_END]
            rounds["batch_per_s"].append(batch)
            rounds["plain_per_s"].append(plain)
            rounds["throughput_ratio"].append(batch / plain)
            rounds["driver_mb"].append(driver)
            rounds["worker_mb"].append(max(served))
    return rounds


async def chats(lines: int, turns: int) -> dict[str, float]:
    """Measure chat turns alone and during a batch, with separate workers, as ``countermand up`` runs them."""
    async with bench(1, apart=True) as running:
        await running.quotes(3)
        alone = await running.quotes(turns)
        batch = asyncio.create_task(running.run_batch(lines))
        beside: list[float] = []
        while not batch.done() and len(beside) < turns:
            beside += await running.quotes(1)
        await batch
    figures: dict[str, float] = {"turns_beside": len(beside)}
    for name, times in (("alone", alone), ("beside", beside)):
        figures |= {f"chat_{name}_p50_ms": median(times), f"chat_{name}_p95_ms": _p95(times)}
    return figures | {"chat_p95_ratio": figures["chat_beside_p95_ms"] / figures["chat_alone_p95_ms"]}


def _p95(times: list[float]) -> float:
    return quantiles(times, n=100, method="inclusive")[94]


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help=f"run one round of at most {QUICK_LINES} lines")
    parser.add_argument("--lines", type=int, help="lines per round; by default 10 times the concurrency")
    parser.add_argument("--workers", type=int, default=1, help="worker processes")
    parser.add_argument("--concurrency", type=int, default=32, help="lines at a time")
    parser.add_argument("--model-ms", type=int, default=0, help="how long each model call takes")
    parser.add_argument("--turns", type=int, default=0, help="also time this many chat turns, alone and during a batch")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--serve", nargs=5, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        address, world, folder, model_ms, queues = options.serve
        asyncio.run(serve(address, world, Path(folder), int(model_ms), queues))
        return
    lines, count = options.lines or options.concurrency * 10, ROUNDS
    if options.quick:
        lines, count = min(lines, QUICK_LINES), 1
    rounds = asyncio.run(rates(lines, options.workers, options.concurrency, options.model_ms, count))
    figures = {name: median(values) for name, values in rounds.items()}
    if options.turns:
        figures |= asyncio.run(chats(lines, options.turns))
    if options.json:
        print(json.dumps({**figures, "rounds": rounds}))
    else:
        for name, value in figures.items():
            print(f"{name:24}{value:>12,.2f}")
    sys.stdout.flush()
    # A process with a Temporal worker sometimes aborts at interpreter shutdown.
    os._exit(0)


if __name__ == "__main__":
    main()
