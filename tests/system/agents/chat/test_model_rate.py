"""The model calls of served graphs keep to one rate, on all workers."""

import asyncio
import time
from contextlib import AsyncExitStack
from pathlib import Path

from langchain_core.messages import AIMessage, BaseMessage
from pydantic import Field
from temporalio.client import Client
from typing_extensions import override

from countermand import Agent, CountermandPlugin, Team, Toolset
from countermand.agents.models.scripted import OfflineModel
from countermand.cache.connection import RedisConnection, RedisRateLimiter
from countermand.runtime.worker import build_worker
from tests.support.models.desks import built
from tests.support.sagas.env import SagaEnv
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program


class Timed(OfflineModel):
    calls: list[float] = Field(default_factory=list[float])

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        self.calls.append(time.monotonic())
        return AIMessage("Hello.")


async def test_the_graphs_of_several_workers_share_the_rate(temporal_local: Client, tmp_path: Path) -> None:
    model = Timed()
    graph = built(Team(agents=(Agent(name="desk", instructions="Greet.", model=model),)))
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(
            RedisConnection(stack.enter_context(RedisServer(valkey_program(), tmp_path)).url, PATIENT)
        )
        envs: list[SagaEnv] = []
        for number in range(3):
            plugin = CountermandPlugin(Toolset())
            plugin.graphs.model_rate = RedisRateLimiter(redis, "models", per_second=1)
            client = Client(temporal_local.service_client, namespace=temporal_local.namespace, plugins=[plugin])
            envs.append(SagaEnv(client, f"rated-{number}"))
            await stack.enter_async_context(build_worker(client, task_queue=envs[-1].task_queue))
        await asyncio.gather(*(env.chat(graph=graph).say("hello") for env in envs))

    assert len(model.calls) == 3
    assert max(model.calls) - min(model.calls) > 1
