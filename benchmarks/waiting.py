"""Measure what waiting sagas cost: a chat's latency with and without them, and the memory of their worker.

Two installations run side by side, each with its own Temporal, janitor and worker, and one holds the waiting sagas.
Orders alternate between them in rounds, while the other one is suspended. The sagas wait three days for a transfer, and
their checks are spread over 72 minutes, as they are once the pauses have reached their maximum.
"""

import argparse
import asyncio
import json
import os
import signal
import tempfile
import uuid
from collections.abc import AsyncGenerator, Generator
from contextlib import AsyncExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from statistics import quantiles
from time import perf_counter

from keys import create_keys
from temporalio.client import Client

from countermand import (
    CountermandPlugin,
    FrozenModel,
    Pending,
    SagaState,
    Toolset,
    compensable,
)
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.serving.graph_state import describe_graph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.payloads.encryption import load_cipher
from countermand.runtime.databases import open_checkpoints
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.servers import EmbeddedServer, ServerPorts, run_servers
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.settings import Settings
from order_desk import agents
from order_desk.toolset import DEMO, ORDER_DESK
from tests.support.other_demo import install_demo
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.plans_worker import serve_plans

WAIT = timedelta(days=3)
ROUNDS = 3


class Transfer(FrozenModel):
    """A transfer that never arrives."""

    poll_after: timedelta


async def _look_up(poll_after: timedelta) -> Pending:
    return Pending(reference="transfer", deadline=WAIT, poll_after=poll_after)


@compensable(undo=lambda _: None, probe=lambda call: _look_up(call.args["poll_after"]), probe_by="reference")
async def transfer(poll_after: timedelta) -> Transfer | Pending:
    """Wait for a transfer."""
    return await _look_up(poll_after)


TOOLSET = Toolset(DEMO, transfer)
WAITING = replace(ORDER_DESK, tools=TOOLSET)


@dataclass
class Installation:
    """Running servers; the last is the worker."""

    client: Client
    task_queue: str
    servers: list[EmbeddedServer]

    @property
    def pids(self) -> list[int]:
        """The servers' process ids."""
        return [server.process.pid for server in self.servers if server.process]

    async def order(self) -> float:
        """Place an order in a new chat; returns its seconds."""
        name = uuid.uuid4().hex[:12]
        desk = describe_graph(agents.desk, ORDER_DESK.graph_name, timedelta(seconds=30), DEMO)
        chat = ChatClient(client=self.client, task_queue=self.task_queue, session=name, model="stub", graph=desk)
        text = f"a small environment in eu-west for ada@example.com at h{name}.example.dev"
        began = perf_counter()
        turn = await chat.result(await chat.say(SendMessageRequest(turn_id="1", text=text, confirmed=True)))
        if turn.ending != SagaState.COMMITTED:
            raise RuntimeError(turn.text)
        return perf_counter() - began

    async def start_waiting(self, share: float) -> None:
        """Start a saga whose first check comes after this share of the longest pause; returns once it waits."""
        step = PlannedStep(tool=transfer.name, args={"poll_after": share * WAIT.total_seconds() / 60})
        saga = await self.client.start_workflow(
            PlannedSaga.run, Plan(steps=(step,)), id=f"waits-{share}", task_queue=self.task_queue
        )
        async for event in saga.fetch_history_events(wait_new_event=True):
            if event.HasField("timer_started_event_attributes"):
                return
        raise RuntimeError(f"{saga.id} does not wait: {await saga.result()}")

    async def worker_megabytes(self) -> int:
        """The worker's resident memory."""
        ps = await asyncio.create_subprocess_exec(
            "ps", "-o", "rss=", str(self.pids[-1]), stdout=asyncio.subprocess.PIPE
        )
        return int((await ps.communicate())[0]) // 1024

    @contextmanager
    def suspended(self) -> Generator[None]:
        """Keep its background work out of the other installation's figures."""
        for pid in self.pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in self.pids:
                os.kill(pid, signal.SIGCONT)


@asynccontextmanager
async def installation() -> AsyncGenerator[Installation]:
    """Run the embedded servers and a worker."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "logs").mkdir()
        ports, settings = ServerPorts().with_free_ports(), Settings(state_folder=folder)
        endpoints = servers.endpoints_of(settings, ports)
        started = [
            servers.temporal(settings, ports, folder),
            servers.valkey(ports, folder),
            servers.world(ports, folder),
        ]
        await stack.enter_async_context(run_servers(*started))
        await servers.prepare_namespace(endpoints)
        create_keys(folder)
        worker = servers.worker(settings, endpoints, folder)
        serve_plans(worker)
        packages = folder / "packages"
        install_demo(packages, "waiting:WAITING")
        folders = filter(None, [str(packages), str(Path(__file__).parent), os.environ.get("PYTHONPATH")])
        worker.environment["PYTHONPATH"] = os.pathsep.join(folders)
        await stack.enter_async_context(run_servers(worker))
        threads = stack.enter_context(closing(open_checkpoints(Settings(state_folder=folder))))
        plugin = CountermandPlugin(TOOLSET, checkpointer=threads, cipher=load_cipher(folder))
        client = await Client.connect(endpoints.temporal_host, namespace=endpoints.namespace, plugins=[plugin])
        yield Installation(client, endpoints.task_queue, [*started, worker])


async def _round(measured: Installation, other: Installation, orders: int) -> list[float]:
    with other.suspended():
        # The first order warms up, and the work that is due after a suspension is done meanwhile.
        return [await measured.order() for _ in range(1 + orders)][1:]


def _p95(seconds: list[float]) -> float:
    return quantiles(seconds, n=20, method="inclusive")[-1]


async def measure(sagas: int, orders: int) -> dict[str, object]:
    """The figures; memory is by the number of waiting sagas."""
    async with installation() as idle, installation() as loaded:
        memory = {0: await loaded.worker_megabytes()}
        for quarter in range(1, 5):
            await bounded_gather(loaded.start_waiting, [number / sagas for number in range(quarter, sagas + 1, 4)])
            memory[sagas * quarter // 4] = await loaded.worker_megabytes()
        rounds = [(await _round(idle, loaded, orders), await _round(loaded, idle, orders)) for _ in range(ROUNDS)]
    without, with_them = (_p95([seconds for times in side for seconds in times]) for side in zip(*rounds, strict=True))
    return {
        "waiting_sagas": sagas,
        "p95_ms_without": round(1000 * without),
        "p95_ms_with": round(1000 * with_them),
        "p95_ratio": round(with_them / without, 3),
        "worker_megabytes": memory,
        "rounds": {"p95_ratio": [round(_p95(busy) / _p95(quiet), 3) for quiet, busy in rounds]},
    }


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="200 sagas and 5 orders a round, instead of 2,000 and 25")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    figures = asyncio.run(measure(200, 5) if options.quick else measure(2000, 25))
    print(json.dumps(figures, indent=None if options.json else 2))


if __name__ == "__main__":
    main()
