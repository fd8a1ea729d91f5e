"""Measure how long it takes until another worker continues a saga after a worker is killed during a step.

Two worker processes serve one queue. Each order is held at a step by a provider that does not respond, and the worker
that runs the call gets SIGKILL. The saga's history shows when the other worker started the next attempt ("taken over")
and when the workflow continued after it ("on"). The killed worker is restarted before the next order.
"""

import argparse
import asyncio
import json
import sys
import tempfile
from asyncio.subprocess import Process
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from random import Random
from statistics import quantiles
from time import time

from temporalio.api.enums.v1 import EventType, PendingActivityState
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import Client, WorkflowHandle

from countermand import Plan, PlannedSaga, PlannedStep
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.process import Server, run_servers
from countermand.runtime.embedded.servers import Ports
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import JsonObject
from countermand.settings import Settings
from countermand.testing.waiting import until
from order_desk.pack import DEMO
from order_desk.testing import WorldUnderTest

HELD_AT = {2: "inventory.reserve", 3: "payments.authorize", 4: "cloud.create_cluster", 5: "payments.capture"}


@dataclass
class Testbed:
    """The running servers."""

    client: Client
    world: WorldUnderTest
    workers: list[Server]
    task_queue: str


@asynccontextmanager
async def start_testbed() -> AsyncGenerator[Testbed]:
    """Run the embedded servers and two workers."""
    async with AsyncExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        folders = [folder, folder / "second"]
        for worker_folder in folders:
            (worker_folder / "logs").mkdir(parents=True)
        ports, settings = Ports().with_free_ports(), Settings(state_folder=folder)
        endpoints = servers.endpoints_of(settings, ports)
        await stack.enter_async_context(
            run_servers(servers.temporal(settings, ports, folder), servers.world(ports, folder))
        )
        await servers.prepare_namespace(endpoints)
        create_development_key(folder)
        workers = [servers.worker(settings, endpoints, worker_folder) for worker_folder in folders]
        await stack.enter_async_context(run_servers(*workers))
        client = await Client.connect(
            endpoints.temporal_host, namespace=endpoints.namespace, plugins=[CountermandPlugin(DEMO)]
        )
        yield Testbed(client, WorldUnderTest(endpoints.world_url), workers, endpoints.task_queue)


async def kill_one(testbed: Testbed, saga_id: str, held_at: int) -> tuple[float, float]:
    """Kill the worker of a held call; returns the seconds until the takeover and until the saga continued."""
    fault = await testbed.world.fault(HELD_AT[held_at], "hang", key=f"{saga_id}:{held_at}", times=1)
    handle = await testbed.client.start_workflow(
        PlannedSaga.run,
        Plan(steps=plan()),
        id=saga_id,
        task_queue=testbed.task_queue,
    )

    async def held() -> bool:
        return bool(await testbed.world.fired(fault))

    await until(held)
    worker, victim = await _worker_of_call(testbed, handle, f"step:{held_at}")
    victim.kill()
    killed = time()
    await victim.wait()
    report: SagaReport = await handle.result()
    if report.state is not SagaState.COMMITTED:
        raise RuntimeError(f"{saga_id} did not commit: {report}")
    await worker.start(0)
    await worker.wait_healthy()
    return await _taken_over_and_on(handle, f"step:{held_at}", killed)


def plan() -> tuple[PlannedStep, ...]:
    """The steps of an order."""
    order: JsonObject = {
        "plan": "small",
        "region": "eu-west",
        "email": "ada@example.com",
        "hostname": "takeover.example.dev",
        "load_balancers": 1,
    }
    return (
        PlannedStep(tool="quote_order", args=order),
        PlannedStep(tool="reserve_stock", results={"quote_id": (1, "quote_id")}),
        PlannedStep(tool="authorize_payment", results={"quote_id": (1, "quote_id")}),
        PlannedStep(tool="provision_cluster", results={"quote_id": (1, "quote_id")}),
        PlannedStep(tool="capture_payment", results={"payment_id": (3, "payment_id")}),
    )


async def _worker_of_call(
    testbed: Testbed, handle: WorkflowHandle[PlannedSaga, SagaReport], activity: str
) -> tuple[Server, Process]:
    """The worker that runs a call."""
    pending = (await handle.describe()).raw_description.pending_activities
    started = PendingActivityState.PENDING_ACTIVITY_STATE_STARTED
    workers = [call.last_worker_identity for call in pending if call.activity_id == activity and call.state == started]
    if not workers or not workers[0]:
        raise RuntimeError(f"{activity} of {handle.id} is not held")
    pid = int(workers[0].partition("@")[0])
    return next((worker, worker.process) for worker in testbed.workers if worker.process and worker.process.pid == pid)


async def _taken_over_and_on(
    handle: WorkflowHandle[PlannedSaga, SagaReport], activity: str, killed: float
) -> tuple[float, float]:
    events = list((await handle.fetch_history()).events)
    scheduled = next(event.event_id for event in events if _attributes_id(event) == activity)
    started = next(
        event
        for event in events
        if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_STARTED
        and event.activity_task_started_event_attributes.scheduled_event_id == scheduled
        and event.activity_task_started_event_attributes.attempt > 1
    )
    on = next(
        event
        for event in events
        if event.event_type == EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED and event.event_id > started.event_id
    )
    return _seconds(started) - killed, _seconds(on) - killed


def _attributes_id(event: HistoryEvent) -> str:
    return event.activity_task_scheduled_event_attributes.activity_id


def _seconds(event: HistoryEvent) -> float:
    return event.event_time.seconds + event.event_time.nanos / 1e9


async def measure(kills: int, seed: int) -> dict[str, float]:
    """Repeat the kill; returns the figures in seconds."""
    draw = Random(seed)  # noqa: S311 - not a secret
    taken_over: list[float] = []
    on: list[float] = []
    async with start_testbed() as testbed:
        for number in range(kills):
            step = draw.choice(tuple(HELD_AT))
            taken, went = await kill_one(testbed, f"takeover-{number}", step)
            taken_over.append(taken)
            on.append(went)
            print(f"{number + 1} of {kills}: taken over {taken:.2f} s, on {went:.2f} s", file=sys.stderr)
    figures = {"kills": float(kills)}
    for name, values in (("taken_over", taken_over), ("on", on)):
        cut = quantiles(values, n=100, method="inclusive")
        figures |= {f"{name}_p50_s": cut[49], f"{name}_p95_s": cut[94], f"{name}_max_s": max(values)}
    return {name: round(value, 2) for name, value in figures.items()}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--kills", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    figures = asyncio.run(measure(options.kills, options.seed))
    if options.json:
        print(json.dumps(figures))
    else:
        for name, value in figures.items():
            print(f"{name:20}{value:>8}")


if __name__ == "__main__":
    main()
