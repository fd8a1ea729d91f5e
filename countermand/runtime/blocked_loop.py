"""Names the tool that blocks a worker's event loop, and keeps the worker's activities alive meanwhile.

Heartbeats go through that loop. Without them, Temporal would give up every attempt of the worker within seconds.
"""

import asyncio
import logging
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta

from temporalio import activity
from temporalio.client import AsyncActivityHandle
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

_INTERVAL = 0.5
"""Seconds between two looks at the loop, and for which it must not respond to count as blocked."""

_LOGGED_AFTER = 1.0

log = logging.getLogger(__name__)


class BlockedLoopWatch(Interceptor):
    """Knows the running activities of a plugin's workers, and watches their loop from a thread."""

    def __init__(self) -> None:
        self._running: set[AsyncActivityHandle] = set()
        self._workers = 0
        self._stop = threading.Event()

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _Registered(next, self._running)

    @contextmanager
    def watching(self) -> Generator[None]:
        """Watch the current loop while a worker runs; workers share the thread."""
        if not self._workers:
            self._stop = threading.Event()
            threading.Thread(target=self._watch, args=(asyncio.get_running_loop(), self._stop), daemon=True).start()
        self._workers += 1
        try:
            yield
        finally:
            self._workers -= 1
            if not self._workers:
                self._stop.set()

    def _watch(self, loop: asyncio.AbstractEventLoop, stop: threading.Event) -> None:
        while not stop.wait(_INTERVAL) and not loop.is_closed():
            responded, asked, logged = threading.Event(), time.monotonic(), False
            loop.call_soon_threadsafe(responded.set)
            while not responded.wait(_INTERVAL) and loop.is_running() and self._running:
                if not logged and time.monotonic() - asked >= _LOGGED_AFTER and (task := asyncio.current_task(loop)):
                    logged = True
                    log.warning(
                        "%s blocks the worker's event loop, which delays all its sagas: "
                        "declare a blocking tool with 'def', so that it runs in a thread",
                        task.get_name(),
                    )
                asyncio.run(self._send_heartbeats())

    async def _send_heartbeats(self) -> None:
        beats = [handle.heartbeat(rpc_timeout=timedelta(seconds=1)) for handle in self._running.copy()]
        # An activity learns of its cancel or timeout from its own next heartbeat.
        await asyncio.gather(*beats, return_exceptions=True)


class _Registered(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, running: set[AsyncActivityHandle]) -> None:
        super().__init__(inner)
        self._running = running

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        info = activity.info()
        # The heartbeats of the application's own activities may carry details, which ours would erase.
        if not input.fn.__module__.startswith("countermand.") or not info.heartbeat_timeout:
            return await super().execute_activity(input)
        if task := asyncio.current_task():
            task.set_name(info.activity_type)
        handle = activity.client().get_async_activity_handle(task_token=info.task_token)
        self._running.add(handle)
        try:
            return await super().execute_activity(input)
        finally:
            self._running.discard(handle)
