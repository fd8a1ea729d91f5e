"""The worker that runs a graph. It has its own thread, so that neither a prompt nor the graph delays an undo."""

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

from temporalio.client import Client
from temporalio.worker import Worker

from countermand.agents.context.reader import ContextReader
from countermand.agents.swarm.state import MAX_PENDING
from countermand.application.calls.transaction import Terms, Transaction
from countermand.application.engine.engine import Engine
from countermand.application.turns.runner import GraphRunner
from countermand.application.turns.state import ChatGraph, StateCodec
from countermand.cache.connection import Connection
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.payloads.encryption import load_cipher
from countermand.runtime.embedded import use_servers
from countermand.runtime.worker import ACTIVITIES
from countermand.saga.execution.activities import HEARTBEAT_INTERVAL
from countermand.settings import Settings

_RUNS = ACTIVITIES + MAX_PENDING
"""A run stays in this process while its call is pending, and a batch starts other lines meanwhile."""


class GraphHost:
    """Serves a graph on a task queue. Raises ``CountermandError`` if the graph can't hold a conversation."""

    def __init__(self, graph: ChatGraph, task_queue: str, begin: Callable[[Terms], Transaction]) -> None:
        self._graph, self._codec, self._task_queue, self._begin = graph, StateCodec(graph), task_queue, begin
        self._stopping, self._stopped = Future[None](), Future[None]()

    async def start(self, engine: Engine, settings: Settings) -> None:
        """Serve until the engine stops, in place of an earlier graph of this name. Call it on the engine's loop."""
        client = await engine.client()
        if stop_earlier := engine.before_exit.get(self._task_queue):
            await stop_earlier()
        engine.before_exit[self._task_queue] = self._stop
        threading.Thread(target=self._run, args=(client, settings), name="countermand-graph", daemon=True).start()

    async def _stop(self) -> None:
        self._stopping.set_result(None)
        await asyncio.shield(asyncio.wrap_future(self._stopped))

    def _run(self, client: Client, settings: Settings) -> None:
        try:
            with closing(asyncio.new_event_loop()) as loop:
                # A sync node holds its thread while it waits for a model or an approval.
                loop.set_default_executor(ThreadPoolExecutor(_RUNS))
                loop.run_until_complete(self._serve(client, settings))
        finally:
            self._stopped.set_result(None)

    async def _serve(self, client: Client, settings: Settings) -> None:
        cipher = load_cipher(settings.state_folder)
        async with use_servers(settings) as endpoints, Connection(endpoints.redis_url, cipher=cipher) as redis:
            runner = GraphRunner(self._graph, self._codec, self._begin, ContextReader(ContextCache(redis)), Feed(redis))
            async with Worker(
                Client(client.service_client, namespace=client.namespace, data_converter=client.data_converter),
                task_queue=self._task_queue,
                activities=[runner.run],
                max_concurrent_activities=_RUNS,
                max_heartbeat_throttle_interval=4 * HEARTBEAT_INTERVAL,
            ):
                await asyncio.wrap_future(self._stopping)
