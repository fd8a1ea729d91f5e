"""All calls to a provider share a task queue with a rate, in which undos overtake the other calls."""

import asyncio
import dataclasses
from datetime import UTC, datetime
from typing import NamedTuple

from pydantic import JsonValue
from temporalio.client import Client, WorkflowHandle

from countermand import Plan, PlannedStep, SagaReport
from countermand.agents.swarm.client import queue_of_swarms
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import queue_of_provider, run_workers
from countermand.saga import PlannedSaga
from countermand.saga.model.options import Monitoring
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import StepContext
from countermand.saga.recovery.undo_saga import revoke
from order_desk.client import providers_at
from order_desk.inventory import Reservation, ReserveStock, reserve_stock
from order_desk.testing import WorldUnderTest
from tests.support.sagas.env import DemoEnv, replay_all

RATE = 5
ORDER: dict[str, JsonValue] = {
    "plan": "small",
    "region": "eu-west",
    "email": "ada@example.com",
    "hostname": "ada.example.dev",
}
PLAN = (
    PlannedStep(tool="quote_order", args=ORDER),
    PlannedStep(tool="rated_reserve", results={"quote_id": (1, "quote_id")}),
)


async def _reserve(call: StepContext, args: ReserveStock) -> Reservation:
    return await reserve_stock.declaration.forward(call, args)


SERVED = Toolset(
    dataclasses.replace(
        reserve_stock.declaration,
        name="rated_reserve",
        forward=_reserve,
        undo_name="rated_release",
        monitoring=Monitoring(),
        execution=dataclasses.replace(reserve_stock.declaration.execution, provider="warehouse"),
    )
)


class Call(NamedTuple):
    """An activity: its task queue and priority, when it was scheduled, and when it began."""

    queue: str
    priority: int
    scheduled: datetime
    began: datetime


async def call_of(client: Client, workflow_id: str, activity: str) -> Call:
    events = (await client.get_workflow_handle(workflow_id).fetch_history()).events
    (scheduled,) = [
        event for event in events if event.activity_task_scheduled_event_attributes.activity_type.name == activity
    ]
    (began,) = [
        event
        for event in events
        if event.activity_task_started_event_attributes.scheduled_event_id == scheduled.event_id
    ]
    task = scheduled.activity_task_scheduled_event_attributes
    return Call(
        task.task_queue.name,
        task.priority.priority_key,
        scheduled.event_time.ToDatetime(UTC),
        began.event_time.ToDatetime(UTC),
    )


async def test_all_workers_share_a_providers_rate_and_an_undo_does_not_wait_for_other_calls(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    env = DemoEnv(client=temporal_local, task_queue="warehouse-test", world=world)
    chats, swarms = env.task_queue, queue_of_swarms(env.task_queue)
    rates = {"warehouse": RATE}
    host = env.client.service_client.config.target_host
    other = await Client.connect(
        host, namespace=env.client.namespace, plugins=[CountermandPlugin(tools_of(env.client))]
    )

    async def start(task_queue: str) -> WorkflowHandle[PlannedSaga, SagaReport]:
        plan = Plan(steps=PLAN, options=env.options)
        return await env.client.start_workflow(PlannedSaga.run, plan, id=env.new_id(), task_queue=task_queue)

    async with (
        providers_at(world.url),
        run_workers(env.client, task_queue=chats, provider_rates=rates),
        run_workers(other, task_queue=chats, provider_rates=rates),
    ):
        first = await start(chats)
        await first.result()
        waiting = await asyncio.gather(*map(start, [*[chats] * 3 * RATE, *[swarms] * RATE]))
        revoked = await revoke(env.client, first.id, by="test", actor="operator:ada", reason="test")
        reports = await asyncio.gather(*(saga.result() for saga in waiting))
    calls = [await call_of(env.client, saga.id, "rated_reserve") for saga in waiting]
    undo = await call_of(env.client, f"revoke/{first.id}", "rated_release")

    assert revoked.state is SagaState.COMPENSATED
    assert {report.state for report in reports} == {SagaState.COMMITTED}
    assert {call.queue for call in (*calls, undo)} == {queue_of_provider(chats, "warehouse")}
    assert (max(call.began for call in calls) - min(call.began for call in calls)).total_seconds() > 2
    assert undo.priority < min(call.priority for call in calls)
    # Each partition of the queue has its part of the rate, so some calls of the others begin first.
    assert sum(undo.scheduled < call.began < undo.began for call in calls) <= 2 * RATE
    await replay_all(env.client, chats)
