"""A new client and worker, with tools in addition to those of the session."""

import uuid
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager
from functools import partial

from temporalio.client import Client

from countermand import Countermand, Plan, Policy
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.testing import InjectedFault, acheck
from countermand.testing.fault_check import CheckReport
from order_desk.client import providers_at
from order_desk.simulated_accounts import ACCOUNTS
from order_desk.testing import WorldUnderTest
from tests.support.sagas.env import DemoEnv, Steps, replay_all


@asynccontextmanager
async def served(temporal: Client, world: WorldUnderTest, *tools: DeclaredTool | Toolset) -> AsyncGenerator[DemoEnv]:
    host = temporal.service_client.config.target_host
    client = await Client.connect(
        host, namespace=temporal.namespace, plugins=[CountermandPlugin(Toolset(tools_of(temporal), *tools))]
    )
    queue = f"adapted-{uuid.uuid4().hex[:12]}"
    async with providers_at(world.url), build_worker(client, task_queue=queue):
        yield DemoEnv(client=client, task_queue=queue, world=world)
    await replay_all(client, queue)


async def check_plan(
    world: WorldUnderTest, tools: Toolset, *steps: Steps, faults: Collection[InjectedFault]
) -> CheckReport:
    """``check`` for a plan whose tools act on the world."""

    @asynccontextmanager
    async def connected() -> AsyncGenerator[None]:
        async with providers_at(world.url), ACCOUNTS.connected():
            yield

    async def in_effect() -> dict[str, object]:
        return {effect.id: effect.kind for effect in await world.active_effects()}

    sagas = Countermand(Toolset(*tools.values(), lifespan=connected), name="plans")
    run = partial(sagas.arun_plan, Plan(steps=steps, policy=Policy(check_ownership=False)))
    return await acheck(sagas, run, state=in_effect, stage=world.reset, faults=faults)
