"""Real Temporal servers for tests, examples and benchmarks, connected with ``CountermandPlugin``.

By default the plugin has the tools of the settings and of installed packages. Without an audit log, it keeps its locks
and daily limits in a temporary database.
The servers stop when the process that started them ends, even if it is killed.
"""

import asyncio
import atexit
import shlex
import sys
import tempfile
import uuid
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from datetime import timedelta
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from temporalio.api.namespace.v1 import UpdateNamespaceInfo
from temporalio.api.operatorservice.v1 import AddSearchAttributesRequest
from temporalio.api.workflowservice.v1 import RegisterNamespaceRequest, UpdateNamespaceRequest
from temporalio.client import Client, Plugin
from temporalio.plugin import SimplePlugin
from temporalio.runtime import Runtime
from temporalio.testing import WorkflowEnvironment

from countermand._imports import install_command
from countermand.runtime.embedded.endpoints import EmbeddedServerError
from countermand.runtime.embedded.programs import find_temporal
from countermand.runtime.embedded.servers import LOW_LATENCY, START_DEADLINE, watched_group
from countermand.saga.history.temporal_queries import SEARCH_ATTRIBUTES
from countermand.saga.model.backoff import Backoff
from countermand.saga.recovery.namespace import RETENTION_AT_LEAST, TEST_NAMESPACE
from countermand.settings import Settings
from countermand.telemetry.runtimes import silent_runtime
from countermand.tools.loading import load_tools

if TYPE_CHECKING:
    from countermand.runtime.plugin import CountermandPlugin

_START_TIMEOUT = timedelta(seconds=START_DEADLINE)
"""The SDK's 5 seconds are too short on a busy machine."""

_ONE_PARTITION = (
    "--dynamic-config-value", "matching.numTaskqueueReadPartitions=1",
    "--dynamic-config-value", "matching.numTaskqueueWritePartitions=1",
)  # fmt: skip
"""Each ``isolated`` block has new task queues. By default the server loads four partitions of each, and forwards."""

DEADLINE = 90.0
"""Seconds to wait by default: a busy machine needs most of a minute to start a program."""

_CHECK_BACKOFF = Backoff(0.01, 0.25, factor=1.5)
"""Seconds between two checks. The interval grows, since frequent checks would slow down the awaited work."""


@asynccontextmanager
async def temporal_local(plugin: "CountermandPlugin | None" = None) -> AsyncGenerator[Client]:
    """A client of Temporal's real dev server, in memory, on a free port.

    Args:
        plugin: The client's plugin; by default one with the tools that ``COUNTERMAND_APP`` names.

    Raises:
        EmbeddedServerError: The server's program is not installed.
    """
    plugin = plugin or _default_plugin()
    async with _temporary_database() as database, await _start_local([plugin, database]) as env:
        marked = UpdateNamespaceInfo(data={TEST_NAMESPACE: "true"})
        await env.client.workflow_service.update_namespace(
            UpdateNamespaceRequest(namespace=env.client.namespace, update_info=marked)
        )
        yield env.client


def _default_plugin() -> CountermandPlugin:
    from countermand.runtime.plugin import CountermandPlugin  # noqa: PLC0415 - see ``new_namespace``

    return CountermandPlugin(load_tools(Settings().app))


@asynccontextmanager
async def _temporary_database() -> AsyncGenerator[Plugin]:
    """A database that lasts as long as a test server. That of an earlier plugin's audit log takes precedence."""
    from countermand.saga.audit.database import LOG_SCHEMA  # noqa: PLC0415 - see ``new_namespace``
    from countermand.saga.records.shared_database import SharedDatabase  # noqa: PLC0415
    from countermand.saga.storage.database import open_database  # noqa: PLC0415

    with tempfile.TemporaryDirectory(prefix="countermand-") as folder:
        engine = open_database(Path(folder) / "shared.db", LOG_SCHEMA, create=True)
        try:
            yield SimplePlugin("countermand.TemporaryDatabase", interceptors=[SharedDatabase(lambda: engine)])
        finally:
            engine.dispose()


def new_namespace() -> tuple[str, str]:
    """Create an empty namespace on this process's dev server (started on first use); return its address and name."""
    name = f"test-{uuid.uuid4().hex[:12]}"
    # ``asyncio.run`` needs a thread of its own, since the caller's thread may have a running event loop.
    with ThreadPoolExecutor(1) as thread:
        starting = thread.submit(_process_server)
        # A worker's modules take as long to load as the server takes to start.
        import_module("countermand.runtime.serving")
        client = starting.result().client
        thread.submit(asyncio.run, _register(client, name)).result()
    return client.service_client.config.target_host, name


@cache
def _process_server() -> WorkflowEnvironment:
    """Start the one dev server that all ``isolated`` blocks of this process share."""
    return asyncio.run(_start_local([], silent_runtime(), _ONE_PARTITION))


async def _register(client: Client, namespace: str) -> None:
    """Create a namespace with the retention and the search attributes that Countermand requires."""
    request = RegisterNamespaceRequest(namespace=namespace, data={TEST_NAMESPACE: "true"})
    request.workflow_execution_retention_period.FromTimedelta(RETENTION_AT_LEAST)
    await client.workflow_service.register_namespace(request)
    attributes: dict[str, Any] = {key.name: key.indexed_value_type for key in SEARCH_ATTRIBUTES}
    await client.operator_service.add_search_attributes(
        AddSearchAttributesRequest(namespace=namespace, search_attributes=attributes)
    )


async def _start_local(
    plugins: list[Plugin], runtime: Runtime | None = None, options: Sequence[str] = ()
) -> WorkflowEnvironment:
    with _in_servers_group(find_temporal().path) as script:
        return await WorkflowEnvironment.start_local(
            dev_server_existing_path=script,
            # Its banner would be printed to standard output, which is for results.
            dev_server_extra_args=[*LOW_LATENCY, *options, "--output", "none"],
            dev_server_log_level="never",  # it logs an error for each poll that a stopping worker cancels
            dev_server_startup_timeout=_START_TIMEOUT,
            search_attributes=SEARCH_ATTRIBUTES,
            plugins=plugins,
            runtime=runtime,
        )


@asynccontextmanager
async def temporal_skipping(plugin: "CountermandPlugin | None" = None) -> AsyncGenerator[WorkflowEnvironment]:
    """The time-skipping server: timers fire at once. It has no search attributes and can't list workflows.

    Args:
        plugin: The client's plugin; by default one with the tools that ``COUNTERMAND_APP`` names.

    Raises:
        EmbeddedServerError: The server's program is not installed.
    """
    installed = Path(sys.executable).parent / "temporal-test-server"
    if not installed.exists():
        raise EmbeddedServerError(f"temporal-test-server is not installed: {install_command('embedded')}")
    async with _temporary_database() as database:
        with _in_servers_group(installed) as program:
            env = await WorkflowEnvironment.start_time_skipping(
                test_server_existing_path=program,
                test_server_startup_timeout=_START_TIMEOUT,
                plugins=[plugin or _default_plugin(), database],
            )
        async with env:
            yield env


@cache
def servers_group() -> int:
    """The process group of all test servers of this process; it is killed when this process ends."""
    stack = ExitStack()
    atexit.register(stack.close)
    return stack.enter_context(watched_group())


_JOIN_GROUP = "import os, sys; os.setpgid(0, int(sys.argv[1])); os.execv(sys.argv[2], sys.argv[2:])"


@contextmanager
def _in_servers_group(installed: Path) -> Generator[str]:
    """Yield the path of a script that joins ``servers_group()`` and then becomes the installed program.

    Temporal's SDK starts the server itself and accepts only a path, so there is no other way to set its process group.
    """
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder) / installed.name
        join = shlex.join([sys.executable, "-ISc", _JOIN_GROUP, str(servers_group()), str(installed)])
        # A test's server is short-lived, so it may trade memory for fewer of Go's garbage collections.
        program.write_text(f'#!/bin/sh\nexport GOGC="${{GOGC:-400}}"\nexec {join} "$@"\n', "utf-8")
        program.chmod(0o700)
        yield str(program)


# Wait for a condition instead of sleeping.


async def until(condition: Callable[[], Awaitable[object]], *, within: timedelta = timedelta(seconds=DEADLINE)) -> None:
    """Wait until the condition is truthy.

    Args:
        condition: An async function, which is called repeatedly.
        within: How long to wait at most.

    Raises:
        AssertionError: The deadline passed.
    """
    loop = asyncio.get_running_loop()
    end = loop.time() + within.total_seconds()
    pauses = _CHECK_BACKOFF.seconds()
    while not await condition():
        if loop.time() > end:
            raise AssertionError(f"the condition was not met within {within.total_seconds():g} s")
        await asyncio.sleep(next(pauses))
