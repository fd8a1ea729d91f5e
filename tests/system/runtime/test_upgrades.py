"""Upgrades: workers are replaced while sagas run, and old sagas stay undoable."""

import asyncio
import dataclasses
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
from temporalio.client import Client
from temporalio.service import RPCError

from countermand import SagaState, Selection, TenantScope
from countermand.operations import NotRevocable
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker, run_workers
from countermand.runtime.worker_versioning import deployment_of
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.toolset import Toolset
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.stuck import stranded_steps
from countermand.saga.revocation.client import preview_revoke
from countermand.testing.servers import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from order_desk.toolset import DEMO
from tests.support.audit.audited_sagas import audited_sagas
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.sagas.versioned_order import PayFirst, ReserveFirst
from tests.support.servers.builds import activate
from tests.support.servers.namespaces import new_namespace
from tests.support.toolset import SHARED
from tests.system.runtime.versioned_workers import start, worker


async def test_running_sagas_finish_on_their_version_after_an_upgrade(
    temporal_local: Client, world: WorldUnderTest, *, full: bool
) -> None:
    count, queue = 50 if full else 2, f"versioned-{uuid.uuid4().hex[:8]}"
    async with providers_at(world.url), worker(temporal_local, queue, "1", PayFirst):
        await activate(temporal_local, queue, "1")
        old = await start(temporal_local, queue, count)

        async def all_paused() -> bool:
            return (await world.operations()).count("payments.authorize") == count

        await until(all_paused)
        async with worker(temporal_local, queue, "2", ReserveFirst):
            await activate(temporal_local, queue, "2")
            new = await start(temporal_local, queue, count)
            for saga in old:
                await saga.signal("resume")
            reports = await asyncio.gather(*(saga.result() for saga in [*old, *new]))

    assert {report.state for report in reports} == {SagaState.COMMITTED}
    assert [len(report.steps) for report in reports] == [2] * count + [3] * count
    assert len(await world.active_effects()) == 5 * count


async def test_sagas_are_chosen_by_their_build(temporal_local: Client, world: WorldUnderTest, tmp_path: Path) -> None:
    create_development_key(tmp_path)
    async with audited_sagas(temporal_local, world, tmp_path) as env:
        queue = f"versioned-{uuid.uuid4().hex[:8]}"
        async with build_worker(env.client, task_queue=queue, deployment=deployment_of(queue, "7")):
            await activate(env.client, queue, "7")
            saga = await dataclasses.replace(env, task_queue=queue).run_plan(*ORDER_PLAN[:2])
            preview = await preview_revoke(env.client, Selection(build="7"), actor="operator:ada", scope=TenantScope())
            with pytest.raises(NotRevocable):
                await preview_revoke(env.client, Selection(build="8"), actor="operator:ada", scope=TenantScope())

    assert [chosen.id for chosen in preview.sagas] == [saga.id]


async def test_a_conversation_continues_on_the_new_version(temporal_local: Client, world: WorldUnderTest) -> None:
    queue = f"versioned-{uuid.uuid4().hex[:8]}"
    env = DemoEnv(client=temporal_local, task_queue=queue, world=world)
    talk = env.chat(model="stub:cashier")
    async with providers_at(world.url):
        async with run_workers(temporal_local, task_queue=queue, queues="chats", build_id="1"):
            await activate(temporal_local, queue, "1")
            quoted = await talk.say("a small environment in eu-west for ada@example.com at ada.example.dev")
        async with run_workers(temporal_local, task_queue=queue, queues="chats", build_id="2"):
            await activate(temporal_local, queue, "2")
            placed = await talk.say("yes")

    assert (quoted.turn, placed.turn) == (1, 2)
    assert placed.saga.state is SagaState.COMMITTED
    assert await world.active_effects()


async def test_a_build_without_a_tool_or_with_other_arguments_would_strand_earlier_sagas(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(client)
    env = DemoEnv(client=client, task_queue="q", world=world)
    async with providers_at(world.url), build_worker(client, task_queue="q"):
        await until(lambda: registered(client))
        committed = await env.run_plan(*ORDER_PLAN)
        await world.fault("dns.register", "decline")
        rolled_back = await env.run_plan(*ORDER_PLAN)
    assert (committed.state, rolled_back.state) == (SagaState.COMMITTED, SagaState.COMPENSATED)
    assert await stranded_steps(client) == []

    tools = dict(SHARED)
    del tools["provision_cluster"]
    tools["authorize_payment"] = dataclasses.replace(tools["authorize_payment"], args=DEMO["capture_payment"].args)
    config = client.config()
    config["plugins"] = [CountermandPlugin(Toolset(*tools.values()))]

    found = await stranded_steps(Client(**config))
    assert [(step.saga_id, step.tool, step.problem.partition(":")[0]) for step in found] == [
        (committed.id, "authorize_payment", "its arguments are no longer valid"),
        (committed.id, "provision_cluster", "unknown tool"),
    ]


async def registered(client: Client) -> bool:
    """Whether visibility knows the search attribute."""
    try:
        await client.count_workflows("SagaState IS NOT NULL")
    except RPCError:
        return False
    return True
