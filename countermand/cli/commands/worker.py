"""``countermand worker``: run a worker until a signal stops it."""

import asyncio
import signal
from contextlib import AbstractAsyncContextManager, suppress
from typing import Annotated

from cyclopts import Parameter
from temporalio.client import Client

from countermand.agents.team.loading import load_tools
from countermand.cli.options.graphs import GraphChoice, choose_responder
from countermand.cli.options.sagas import temporal_client
from countermand.cli.terminal.console import USAGE, CommandError, print_json, stdout
from countermand.cli.terminal.logs import log_to_stderr
from countermand.runtime.embedded.servers import READY_PREFIX
from countermand.runtime.provider_queues import providers_of
from countermand.runtime.queues import Queues
from countermand.runtime.serving import serving
from countermand.settings import Settings, rates_in
from countermand.telemetry.runtimes import create_runtime

_CONNECT_TIMEOUT = 30.0
"""Seconds to wait for the Temporal server, which is often started at the same time."""


async def worker(
    application: Annotated[str | None, Parameter(help="Serve this Countermand object, such as app:sagas.")] = None,
    /,
    *,
    graph: GraphChoice = None,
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
    if graph is not None:
        if application or task_queue or build_id or metrics or queues != "all":
            raise CommandError(
                "--graph serves all queues of its application: it can be combined only with --json", USAGE
            )
        log_to_stderr()
        served = choose_responder(graph)
        return await _until_signal(temporal_client(served.settings), served.task_queue, as_json=json_output)
    if application is None:
        settings = Settings()
        tools, queue, activities = load_tools(settings.tools), task_queue or settings.task_queue, []
    else:
        from countermand.application.loading import load_application  # noqa: PLC0415 - it loads LangChain's agents

        sagas = load_application(application)
        settings, tools, queue = sagas.settings, sagas.tools, task_queue or sagas.task_queue
        activities = [sagas.activities.recorded]
    known = providers_of(tools.values())
    if unknown := sorted(rates_in(settings.provider_rates).keys() - set(known)):
        raise CommandError(
            f"COUNTERMAND_PROVIDER_RATES: no tool names the provider {unknown[0]!r}: "
            f"choose one of {', '.join(known) or 'those of a pack in COUNTERMAND_TOOLS'}",
            USAGE,
        )
    log_to_stderr()
    runtime = create_runtime(metrics=metrics, forward_log=True)
    workers = serving(
        settings,
        tools,
        queue,
        activities=activities,
        queues=queues,
        build_id=build_id,
        runtime=runtime,
        patience=_CONNECT_TIMEOUT,
    )
    return await _until_signal(workers, queue, as_json=json_output)


async def _until_signal(workers: AbstractAsyncContextManager[Client], queue: str, *, as_json: bool) -> int:
    task = asyncio.create_task(_serve(workers, queue, as_json=as_json))
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    with suppress(asyncio.CancelledError):
        await task
    return 0


async def _serve(workers: AbstractAsyncContextManager[Client], queue: str, *, as_json: bool) -> None:
    """Serve until cancelled; running tasks then get some seconds to finish."""
    async with workers as client:
        host = client.service_client.config.target_host
        if as_json:
            print_json({"serving": queue, "temporal_host": host})
        else:
            stdout().print(f"{READY_PREFIX}serving {queue} at {host}", soft_wrap=True)
        await asyncio.Event().wait()
