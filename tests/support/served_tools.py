"""A new client and worker, which include tools declared after the session's fixtures were created."""

import uuid
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager

from temporalio.client import Client

from countermand.demo.client import providers_at
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.testing.env import SagaEnv, replay_all
from countermand.testing.worlds import WorldUnderTest


@asynccontextmanager
async def served(temporal: Client, world: WorldUnderTest) -> AsyncGenerator[SagaEnv]:
    host = temporal.service_client.config.target_host
    client = await Client.connect(host, namespace=temporal.namespace, plugins=[CountermandPlugin()])
    queue = f"adapted-{uuid.uuid4().hex[:12]}"
    async with providers_at(world.url), build_worker(client, task_queue=queue):
        yield SagaEnv(client=client, task_queue=queue, world=world)
    await replay_all(client, queue)
