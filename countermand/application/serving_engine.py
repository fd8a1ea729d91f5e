"""``ServingEngine``: the engine of a ``Countermand``, with the servers of its settings and its served graphs."""

# ruff: noqa: PLC0415 - a worker needs most of our modules, SQLAlchemy and Redis: an application starts faster without.

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, nullcontext
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, override

from temporalio.client import Client
from temporalio.worker import Worker

from countermand.agents.chat.served_graph import queue_of_runs
from countermand.agents.langgraph.transaction.tool_activities import ApplicationContextInterceptor
from countermand.application.engine import ApplicationEngine
from countermand.telemetry.configured import tracing_plugins

if TYPE_CHECKING:
    from countermand.agents.chat.serving.graph_host import HostedGraph


class ServingEngine(ApplicationEngine):
    """Runs the workers of ``CountermandPlugin``, on embedded servers or a cluster, and one for each served graph."""

    @cached_property
    def _graphs(self) -> dict[str, HostedGraph]:
        return {}

    async def serve_graph(self, name: str, graph: HostedGraph, drain_seconds: float) -> None:
        """Run a graph for turns until the engine stops, in place of any earlier one of that name."""
        await self.start()
        self._graphs[name] = graph
        self.drain_seconds = drain_seconds
        self._call_drain.is_enabled = bool(drain_seconds)
        if self._is_connected():
            self._start_graphs(self._client.result())

    @override
    def _import_workers(self) -> None:
        import countermand.runtime.serving  # noqa: F401  # pyright: ignore[reportUnusedImport]

        # A run begins its span before it connects.
        tracing_plugins()

    @override
    @asynccontextmanager
    async def _connected(self) -> AsyncGenerator[Client]:
        from countermand.runtime.client import options_of
        from countermand.runtime.serving import serving
        from countermand.runtime.worker import plugin_of

        settings = self._settings
        options = self._worker_options
        serve = partial(
            serving,
            settings,
            queues=options.queues,
            runtime=self._runtime,
            patience=options.patience,
            drains=options.is_worker,
        )
        interceptors = [ApplicationContextInterceptor(self.activities), *self._interceptors]
        own = serve(
            self.tools, self.task_queue, activities=self.activities, interceptors=interceptors, build_id=self._build_id
        )
        # The queue of the settings is not part of the application's version: other applications serve it too.
        shared = (
            nullcontext()
            if options.shared_tools is None
            else serve(options.shared_tools, settings.task_queue, interceptors=[self._call_drain])
        )
        async with own as client, shared:
            # The user's graphs share these with the plugin.
            self.prices = plugin_of(client).graphs.prices
            self.checkpoints = plugin_of(client).conversations.checkpointer
            self.options = await asyncio.to_thread(options_of, settings)
            yield client

    @override
    def _start_graphs(self, client: Client) -> None:
        """Start a worker for each served graph that has none."""
        from countermand.runtime.worker import graph_worker, plugin_of

        drain = timedelta(seconds=self.drain_seconds)
        for name, graph in self._graphs.items():
            plugin_of(client).graphs.add(name, graph)
        for queue in self._run_queues():
            # ``before_exit`` has the function that stops each running worker, under the worker's queue.
            has_worker = queue in self.before_exit
            if not has_worker:
                worker = graph_worker(
                    client, queue, deployment=self.deployment, drain=drain, interceptors=[self._call_drain]
                )
                working = asyncio.create_task(worker.run())
                self.before_exit[queue] = partial(_stop, worker, working)

    def _run_queues(self) -> list[str]:
        turn_queues = self._worker_options.turn_queues or (self.task_queue,)
        return [queue_of_runs(queue, name) for queue in turn_queues for name in self._graphs]

    @override
    async def _stop_graphs(self) -> None:
        stops = [self.before_exit.pop(queue) for queue in self._run_queues() if queue in self.before_exit]
        await asyncio.gather(*(stop() for stop in stops), return_exceptions=True)


async def _stop(worker: Worker, working: asyncio.Task[None]) -> None:
    await asyncio.gather(worker.shutdown(), working)
