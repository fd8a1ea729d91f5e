"""A new client and worker, with tools in addition to those of the session."""

import asyncio
import uuid
from collections.abc import AsyncGenerator, Collection
from contextlib import asynccontextmanager

from temporalio.client import Client

from countermand import Countermand, Policy
from countermand.runtime.worker import build_worker
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.testing import InjectedFault, acheck
from countermand.testing.replay.report import CheckReport
from countermand.tools import JsonObject
from order_desk.client import providers_at
from order_desk.order_real import TOOLSET
from order_desk.simulated_accounts import ACCOUNTS
from order_desk.testing import WorldUnderTest
from tests.support.plans import Plan, PlansPlugin
from tests.support.sagas.env import DemoEnv, Steps, replay_all


@asynccontextmanager
async def served(temporal: Client, world: WorldUnderTest, *tools: DeclaredTool | Toolset) -> AsyncGenerator[DemoEnv]:
    host = temporal.service_client.config.target_host
    client = await Client.connect(
        host, namespace=temporal.namespace, plugins=[PlansPlugin(Toolset(tools_of(temporal), *tools))]
    )
    queue = f"adapted-{uuid.uuid4().hex[:12]}"
    async with providers_at(world.url), build_worker(client, task_queue=queue):
        yield DemoEnv(client=client, task_queue=queue, world=world)
    await replay_all(client, queue)


async def check_plan(world: WorldUnderTest, *steps: Steps, faults: Collection[InjectedFault]) -> CheckReport:
    """``check`` for a block that calls the real providers' tools, which act on the world."""

    @asynccontextmanager
    async def connected() -> AsyncGenerator[None]:
        async with providers_at(world.url), ACCOUNTS.connected():
            yield

    async def in_effect() -> dict[str, object]:
        return {effect.id: effect.kind for effect in await world.active_effects()}

    by_name = {tool.name: tool for tool in TOOLSET.declared}
    sagas = Countermand(Toolset(*by_name.values(), lifespan=connected), name="plans")

    async def run() -> None:
        results: list[JsonObject] = []
        async with sagas.transaction(policy=Policy(check_ownership=False)):
            for group in Plan(steps=steps).groups():
                calls = [by_name[step.tool].ainvoke(step.arguments(results)) for step in group]
                results += [result.model_dump(mode="json") for result in await asyncio.gather(*calls)]

    return await acheck(sagas, run, state=in_effect, stage=world.reset, faults=faults)
