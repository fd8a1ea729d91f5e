"""Workers sweep by themselves, as the janitor's schedule says."""

import asyncio
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from temporalio.client import Client, ScheduleUpdate

from countermand.runtime.worker import build_worker
from countermand.saga.model.types import SagaOptions
from countermand.saga.recovery.janitor import JANITOR, LEFT_UNFINISHED, schedule_janitor
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.servers.namespaces import new_namespace


@pytest.fixture
async def env(temporal_local: Client, world: WorldUnderTest) -> DemoEnv:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(client)
    return DemoEnv(client=client, task_queue=client.namespace, world=world)


async def schedule_without_runs(env: DemoEnv, every: timedelta) -> None:
    await schedule_janitor(env.client, SagaOptions(), task_queue=env.task_queue, every=every)
    janitor = env.client.get_schedule_handle(JANITOR)
    schedule = (await janitor.describe()).schedule
    tomorrow = replace(schedule.spec, start_at=datetime.now(UTC) + timedelta(days=1))
    await janitor.update(lambda _: ScheduleUpdate(replace(schedule, spec=tomorrow)))
    # Temporal applies an update later, and it can overwrite a pause that follows at once. A read waits for it.
    await janitor.describe()


async def lose_an_order(env: DemoEnv) -> None:
    fault = await env.world.fault("payments.authorize", "http_429", retry_after_s=3600)
    handle = await env.start_plan(*ORDER_PLAN)
    await until(lambda: env.world.fired(fault))
    await env.world.clear_faults()
    await handle.terminate()

    async def is_listed() -> bool:
        return (await env.client.count_workflows(LEFT_UNFINISHED)).count > 0

    await until(is_listed)


async def is_undone(env: DemoEnv) -> bool:
    return not await env.world.active_effects()


async def test_a_worker_sweeps_when_it_starts(env: DemoEnv) -> None:
    async with providers_at(env.world.url):
        async with build_worker(env.client, task_queue=env.task_queue):
            await lose_an_order(env)
        await schedule_without_runs(env, every=timedelta(hours=1))
        assert not await is_undone(env)

        async with build_worker(env.client, task_queue=env.task_queue):
            await until(lambda: is_undone(env))


async def test_a_worker_keeps_sweeping_unless_the_janitor_is_paused(env: DemoEnv) -> None:
    await schedule_without_runs(env, every=timedelta(seconds=0.5))
    janitor = env.client.get_schedule_handle(JANITOR)
    await janitor.pause()
    async with providers_at(env.world.url), build_worker(env.client, task_queue=env.task_queue):
        await lose_an_order(env)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(until(lambda: is_undone(env)), timeout=2)

        await janitor.unpause()

        await until(lambda: is_undone(env))


async def test_the_schedule_causes_at_most_3000_actions_a_day(env: DemoEnv) -> None:
    await schedule_janitor(env.client, SagaOptions(), task_queue=env.task_queue)

    first, second, *_ = (await env.client.get_schedule_handle(JANITOR).describe()).info.next_action_times

    # Temporal Cloud bills three actions for a scheduled run, and one for its activity.
    assert 4 * timedelta(days=1) / (second - first) <= 3000
