"""The worker of a served graph.

The graph runs on an event loop of its own, and the worker on the engine's. So a node that blocks delays neither an undo
nor the heartbeats by which Temporal knows that this process is alive.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AsyncExitStack, asynccontextmanager, closing
from datetime import timedelta
from typing import Any, cast

from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from temporalio import activity
from temporalio.client import Client
from temporalio.worker import Worker

from countermand.agents.graphs.wrap import Wrapping
from countermand.agents.serving.runner import GraphRunner, Threads
from countermand.agents.serving.state import ChatGraph, check_converses
from countermand.agents.turn.workflow import RUN_GRAPH, RunInput, RunOutput
from countermand.application.engine import ApplicationEngine
from countermand.cache.connection import Connection
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.payloads.encryption import load_cipher
from countermand.runtime.audit_log import open_checkpoints
from countermand.runtime.embedded import use_servers
from countermand.runtime.worker import ACTIVITIES
from countermand.saga.execution.activities import HEARTBEAT_INTERVAL, heartbeats
from countermand.settings import Settings
from countermand.telemetry.configured import tracing_plugins


class GraphHost:
    """Serves a wrapped graph on a task queue. Raises ``CountermandError`` if the graph can't hold a conversation."""

    def __init__(self, graph: ChatGraph, wrapping: Wrapping, task_queue: str, settings: Settings) -> None:
        check_converses(graph)
        self._graph, self._wrapping, self._task_queue, self._settings = graph, wrapping, task_queue, settings
        self._loop = asyncio.new_event_loop()
        # A sync node holds its thread while it waits for a model, and its checkpoints need another.
        self._loop.set_default_executor(ThreadPoolExecutor(2 * ACTIVITIES))
        self._runner, self._stopping, self._stopped = Future[GraphRunner](), Future[None](), Future[None]()

    async def start(self, engine: ApplicationEngine) -> None:
        """Start the graph's worker in the background; the worker runs until the engine stops.

        Any earlier worker of this engine on the same task queue is stopped first. Call this on the engine's event loop.
        """
        client = await engine.client()
        if stop_earlier := engine.before_exit.get(self._task_queue):
            await stop_earlier()
        threading.Thread(target=self._run_loop, name="countermand-graph", daemon=True).start()
        runner = await asyncio.wrap_future(self._runner)
        worker = Worker(
            Client(client.service_client, namespace=client.namespace, data_converter=client.data_converter),
            task_queue=self._task_queue,
            activities=[self._run_graph],
            plugins=tracing_plugins(),
            deployment_config=engine.deployment,
            max_concurrent_activities=ACTIVITIES,
            max_heartbeat_throttle_interval=HEARTBEAT_INTERVAL,
            graceful_shutdown_timeout=timedelta(seconds=self._settings.drain_seconds),
        )
        working = asyncio.create_task(worker.run())

        async def stop() -> None:
            runner.is_draining = True
            await asyncio.gather(worker.shutdown(), working)
            self._stopping.set_result(None)
            await asyncio.shield(asyncio.wrap_future(self._stopped))

        engine.before_exit[self._task_queue], engine.drain_seconds = stop, self._settings.drain_seconds

    @activity.defn(name=RUN_GRAPH)
    async def _run_graph(self, given: RunInput) -> RunOutput:
        started, ended = Future[asyncio.Task[RunOutput]](), Future[asyncio.Task[RunOutput]]()

        def start() -> None:
            started.set_result(task := asyncio.create_task(self._runner.result().run(given)))
            task.add_done_callback(ended.set_result)

        self._loop.call_soon_threadsafe(start)
        outcome = asyncio.wrap_future(ended)
        async with heartbeats():
            while not outcome.done():
                try:
                    await asyncio.wait([outcome])
                except asyncio.CancelledError:
                    self._loop.call_soon_threadsafe(lambda: started.result().cancel())
        return outcome.result().result()

    def _run_loop(self) -> None:
        try:
            with closing(self._loop):
                self._loop.run_until_complete(self._serve())
        except Exception as error:  # noqa: BLE001 - ``start`` raises it
            self._runner.set_exception(error)
        finally:
            self._stopped.set_result(None)

    async def _serve(self) -> None:
        async with use_servers(self._settings) as endpoints, AsyncExitStack() as stack:
            cipher = await asyncio.to_thread(load_cipher, self._settings.state_folder)
            redis = await stack.enter_async_context(Connection(endpoints.redis_url, cipher=cipher))
            store = await stack.enter_async_context(self._store())
            threads = Threads(store, ContextCache(redis), Feed(redis))
            self._runner.set_result(GraphRunner(self._graph, self._wrapping, threads))
            await asyncio.wrap_future(self._stopping)

    @asynccontextmanager
    async def _store(self) -> "AsyncGenerator[BaseCheckpointSaver[Any]]":
        """Yield the graph's own checkpointer, or Countermand's if the graph has none or only an in-memory one."""
        own = cast("Any", self._graph).checkpointer
        if isinstance(own, BaseCheckpointSaver) and not isinstance(own, InMemorySaver):
            yield own
            return
        with closing(await asyncio.to_thread(open_checkpoints, self._settings)) as store:
            # Compiling tells a checkpointer which types of the state it may load.
            yield cast("BaseCheckpointSaver[Any]", self._graph.builder.compile(store).checkpointer)
