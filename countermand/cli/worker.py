"""``countermand worker``: run a worker until a signal stops it."""

import asyncio
import signal
from contextlib import AsyncExitStack, suppress
from typing import Annotated

from cyclopts import Parameter
from temporalio.runtime import Runtime

from countermand.agents.models.files import model_grants_in
from countermand.agents.models.usage import load_prices
from countermand.agents.team.loading import load_tools
from countermand.cache.connection import Connection
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.cli.console import USAGE, CommandError, print_json, stdout
from countermand.cli.logs import log_to_stderr
from countermand.payloads.encryption import load_cipher
from countermand.runtime.audit_log import open_audit_log
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.runtime.embedded.servers import READY_PREFIX
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.provider_queues import providers_of
from countermand.runtime.queues import Queues
from countermand.runtime.worker import run_workers
from countermand.settings import Settings, rates_in
from countermand.telemetry.runtimes import create_runtime
from countermand.tools.builtin.facts import publish_facts_to
from countermand.tools.builtin.run_script import run_scripts_in
from countermand.tools.sandbox.backends import BACKENDS

_CONNECT_TIMEOUT = 30.0
"""Seconds to wait for the Temporal server, which is often started at the same time."""


async def worker(
    *,
    task_queue: Annotated[str | None, Parameter(help="Serve this task queue instead of the configured one.")] = None,
    queues: Annotated[Queues, Parameter(help="Serve only chats, only swarms, or all.")] = "all",
    build_id: Annotated[
        str | None, Parameter(help="Name of this version; its sagas stay on it (see 'countermand upgrade').")
    ] = None,
    metrics: Annotated[
        str | None, Parameter(help="Serve Prometheus metrics at this address, such as 127.0.0.1:9464.")
    ] = None,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the ready message as JSON.")] = False,
) -> int:
    """Serve until a signal arrives."""
    settings = Settings()
    known = providers_of(load_tools(settings.tools).values())
    if unknown := sorted(rates_in(settings.provider_rates).keys() - set(known)):
        raise CommandError(
            f"COUNTERMAND_PROVIDER_RATES: no tool names the provider {unknown[0]!r}: "
            f"choose one of {', '.join(known) or 'those of a pack in COUNTERMAND_TOOLS'}",
            USAGE,
        )
    log_to_stderr()
    runtime = create_runtime(metrics=metrics, forward_log=True)
    serving = asyncio.create_task(_serve(settings, task_queue, queues, runtime, build_id, as_json=json_output))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, serving.cancel)
    with suppress(asyncio.CancelledError):
        await serving
    return 0


async def _serve(
    settings: Settings,
    task_queue: str | None,
    queues: Queues,
    runtime: Runtime | None,
    build_id: str | None,
    *,
    as_json: bool,
) -> None:
    """Serve until cancelled; running tasks then get some seconds to finish."""
    cipher = load_cipher(settings.state_folder)
    async with AsyncExitStack() as stack:
        endpoints = await stack.enter_async_context(use_servers(settings))
        queue = task_queue or endpoints.task_queue
        redis = await stack.enter_async_context(Connection(endpoints.redis_url, cipher=cipher))
        audit = open_audit_log(settings)
        stack.callback(audit.close)
        cache = ContextCache(redis)
        stack.enter_context(publish_facts_to(cache))
        stack.enter_context(model_grants_in(settings.state_folder))
        stack.enter_context(run_scripts_in(BACKENDS[settings.sandbox]))
        prices = load_prices(settings.model_prices)
        plugin = CountermandPlugin(
            load_tools(settings.tools), cache=cache, feed=Feed(redis), audit=audit, prices=prices, cipher=cipher
        )
        client = await connect(endpoints, plugin, patience=_CONNECT_TIMEOUT, runtime=runtime)
        workers = run_workers(
            client,
            task_queue=queue,
            queues=queues,
            model_rate=settings.model_rate,
            provider_rates=rates_in(settings.provider_rates),
            build_id=build_id,
        )
        async with workers:
            if as_json:
                print_json({"serving": queue, "temporal_host": endpoints.temporal_host})
            else:
                stdout().print(f"{READY_PREFIX}serving {queue} at {endpoints.temporal_host}", soft_wrap=True)
            await asyncio.Event().wait()
