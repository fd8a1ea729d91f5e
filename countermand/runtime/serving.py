"""A process as a worker: the servers, cache, audit log and queues that the settings describe."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import cast

from temporalio.client import Client
from temporalio.runtime import Runtime
from temporalio.worker import Interceptor

from countermand.agents.models.files import model_grants_in
from countermand.agents.models.prices import load_prices
from countermand.cache.connection import Connection
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.payloads.encryption import load_cipher
from countermand.runtime.audit_log import open_audit_log
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.queues import Queues
from countermand.runtime.worker import run_workers
from countermand.saga.execution.activities import Activity
from countermand.saga.model.toolset import Toolset
from countermand.settings import Settings, rates_in
from countermand.tools.builtin.facts import publish_facts_to
from countermand.tools.builtin.run_script import run_scripts_in
from countermand.tools.sandbox.backends import BACKENDS


@asynccontextmanager
async def serving(
    settings: Settings,
    tools: Toolset,
    task_queue: str,
    *,
    activities: Sequence[Activity] = (),
    interceptors: Sequence[Interceptor] = (),
    queues: Queues = "all",
    build_id: str | None = None,
    runtime: Runtime | None = None,
    patience: float = 0.0,
) -> AsyncGenerator[Client]:
    """Serve tools, and further ``activities``, while the body runs. See ``connect`` and ``run_workers``."""
    async with AsyncExitStack() as stack:
        endpoints = await stack.enter_async_context(use_servers(settings))
        # Files are used in threads: ``langgraph dev`` refuses blocking calls on every loop of its process.
        cipher = await asyncio.to_thread(load_cipher, settings.state_folder)
        redis = await stack.enter_async_context(Connection(endpoints.redis_url, cipher=cipher))
        audit = await asyncio.to_thread(open_audit_log, settings)
        stack.push_async_callback(asyncio.to_thread, audit.close)
        cache = ContextCache(redis)
        stack.enter_context(publish_facts_to(cache))
        stack.enter_context(model_grants_in(settings.state_folder))
        stack.enter_context(run_scripts_in(BACKENDS[settings.sandbox]))
        prices = load_prices(settings.model_prices)
        plugin = CountermandPlugin(
            tools,
            cache=cache,
            feed=Feed(redis),
            audit=audit,
            notify=settings.notify_urls.get_secret_value().split(),
            prices=prices,
            cipher=cipher,
        )
        plugin.activities = [*cast("list[Activity]", plugin.activities), *activities]
        plugin.interceptors = [*(plugin.interceptors or ()), *interceptors]
        client = await connect(endpoints, plugin, settings=settings, patience=patience, runtime=runtime)
        workers = run_workers(
            client,
            task_queue=task_queue,
            queues=queues,
            model_rate=settings.model_rate,
            provider_rates=rates_in(settings.provider_rates),
            build_id=build_id,
        )
        async with workers:
            yield client
