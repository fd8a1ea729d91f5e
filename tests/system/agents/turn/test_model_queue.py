"""Model calls have a separate task queue with a rate limit."""

import asyncio
from datetime import UTC, datetime

from countermand.agents.turn.think import queue_of_models
from temporalio.client import Client, WorkflowHandle

from countermand.agents.turn.request import TurnInput
from countermand.agents.turn.result import TurnResult
from countermand.agents.turn.workflow import GraphTurn
from countermand.runtime.worker import run_workers
from order_desk.client import providers_at
from order_desk.teams import ORDER_TEAM
from order_desk.testing import DemoEnv, WorldUnderTest

RATE = 10


async def thoughts(turn: WorkflowHandle[GraphTurn, TurnResult]) -> list[tuple[str, datetime]]:
    """The task queue and the time of each model call of a turn."""
    queues: dict[int, str] = {}
    asked: list[tuple[str, datetime]] = []
    for event in (await turn.fetch_history()).events:
        task = event.activity_task_scheduled_event_attributes
        started = event.activity_task_started_event_attributes.scheduled_event_id
        if task.activity_type.name == "think":
            queues[event.event_id] = task.task_queue.name
        elif started in queues:
            asked.append((queues[started], event.event_time.ToDatetime(UTC)))
    return asked


async def test_model_calls_use_their_task_queue_and_respect_its_rate_limit(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    env = DemoEnv(client=temporal_local, task_queue="rated", world=world)
    models = queue_of_models(env.task_queue)
    greeting = TurnInput(text="hello", model="stub", team=ORDER_TEAM, options=env.options)
    async with providers_at(world.url), run_workers(env.client, task_queue=env.task_queue, model_rate=RATE):
        turns = [
            await env.client.start_workflow(GraphTurn.run, greeting, id=env.new_id(), task_queue=env.task_queue)
            for _ in range(3 * RATE)
        ]
        await asyncio.gather(*(turn.result() for turn in turns))
    asked = [one for turn in turns for one in await thoughts(turn)]

    times = sorted(when for _, when in asked)
    assert {queue for queue, _ in asked} == {models}
    assert len(times) == len(turns)
    assert (times[-1] - times[0]).total_seconds() > 1
