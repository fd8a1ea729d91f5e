"""The interceptors that ``CountermandPlugin`` adds to clients and workers."""

import asyncio
import logging
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from temporalio import activity, workflow
from temporalio.client import AsyncActivityHandle, OutboundInterceptor, StartWorkflowInput, WorkflowHandle
from temporalio.client import Interceptor as ClientInterceptor
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError
from temporalio.worker import (
    ActivityInboundInterceptor,
    ExecuteActivityInput,
    HandleSignalInput,
    HandleUpdateInput,
    Interceptor,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
)
from typing_extensions import override

from countermand.saga.history.requests import initial_state
from countermand.saga.model.plan import PLANNED_SAGA, Plan

_INTERVAL = 0.5
"""Seconds between two checks of the event loop. A loop that does not respond for this long counts as blocked."""

_LOGGED_AFTER = 1.0

log = logging.getLogger(__name__)

_OURS = "countermand."

_OPEN_SIGNALS, _OPEN_UPDATES = {"countermand.close", "countermand.renew"}, {"countermand.resume"}
"""The signals and updates allowed without an argument. They only end a session, or change how long a saga waits."""


# Names the tool that blocks a worker's event loop, and keeps the worker's activities alive meanwhile.
#
# Heartbeats go through that loop. Without them, Temporal would give up every attempt of the worker within seconds.


class BlockedLoopWatch(Interceptor):
    """Detects a blocked event loop from a thread, logs the cause, and sends the running activities' heartbeats."""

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


# Only a payload proves that its sender has the encryption key. A missing argument would also block the saga forever.


class EmptyRequests(Interceptor):
    """Drops Countermand's signals and rejects its updates if they need an argument and have none."""

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _Inbound


class _Inbound(WorkflowInboundInterceptor):
    @override
    async def handle_signal(self, input: HandleSignalInput) -> None:
        if input.signal.startswith(_OURS) and not input.args and input.signal not in _OPEN_SIGNALS:
            workflow.logger.warning("the signal %s has no argument, and is dropped", input.signal)
        else:
            await super().handle_signal(input)

    @override
    async def handle_update_handler(self, input: HandleUpdateInput) -> object:
        if input.update.startswith(_OURS) and not input.args and input.update not in _OPEN_UPDATES:
            raise ApplicationError(f"the update {input.update} needs an argument")
        return await super().handle_update_handler(input)


# Starts planned sagas: under an id that was never used, and with their search attribute, which saves a write.


class InitialState(ClientInterceptor):
    """Sets a saga's search attributes when a client starts it. Without this, the saga publishes them itself."""

    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        return _Starts(next)


class _Starts(OutboundInterceptor):
    @override
    async def start_workflow(self, input: StartWorkflowInput) -> WorkflowHandle[Any, Any]:
        plan = input.args[0] if input.workflow == PLANNED_SAGA and input.args else None
        if plan is not None:
            # A start that is repeated, say after a lost response, must not place the order twice.
            input.id_reuse_policy = WorkflowIDReusePolicy.REJECT_DUPLICATE
        if isinstance(plan, Plan) and input.search_attributes is None:
            input.search_attributes = initial_state(plan.options, plan.principal)
        return await super().start_workflow(input)
