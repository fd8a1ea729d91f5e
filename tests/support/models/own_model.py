"""A conversation with an agent that has a configured model, on a worker of its own."""

import uuid
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from langchain_core.runnables import Runnable
from temporalio.client import Client

from countermand import CountermandPlugin
from countermand.runtime.worker import build_worker
from order_desk.toolset import DEMO
from tests.support.models.desks import one_agent
from tests.support.sagas.env import SagaEnv, Talk


@asynccontextmanager
async def chat_with(
    server: Client, model: Runnable[Any, Any], *tools: str, middleware: Sequence[object] = ()
) -> AsyncGenerator[Talk]:
    plugin = CountermandPlugin(DEMO)
    env = SagaEnv(Client(server.service_client, namespace=server.namespace, plugins=[plugin]), uuid.uuid4().hex)
    async with build_worker(env.client, task_queue=env.task_queue):
        yield env.chat(graph=one_agent(*tools, of=DEMO, name="desk", model=model, middleware=middleware))
