"""The interceptors that ``CountermandPlugin`` adds to clients and workers."""

import asyncio
import logging
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, NoReturn, override

from temporalio import activity, workflow
from temporalio.client import AsyncActivityHandle
from temporalio.exceptions import ApplicationError
from temporalio.worker import (
    ActivityInboundInterceptor,
    ContinueAsNewInput,
    ExecuteActivityInput,
    HandleSignalInput,
    HandleUpdateInput,
    Interceptor,
    StartChildWorkflowInput,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
    WorkflowOutboundInterceptor,
)

from countermand.saga.history.restore_markers import RESTORED, STOPPED, RestoreNotice, is_restored
from countermand.saga.model.workflow_helpers import workflow_logger

_INTERVAL = 0.5
"""Seconds between two checks of the event loop. A loop that does not respond for this long counts as blocked."""

_WARN_AFTER = 1.0
"""Seconds for which the loop must be blocked before a warning is logged."""

log = logging.getLogger(__name__)

_OUR_PREFIX = "countermand."

# These are allowed without an argument. They only end a session, or change how long a saga waits.
_SIGNALS_WITHOUT_ARGUMENT = {"countermand.close", "countermand.renew"}


class BlockedLoopWatchdog(Interceptor):
    """Keeps a worker's activities alive while a tool blocks the event loop, and logs which tool does.

    An ``async`` tool that calls ``time.sleep(30)`` also stops the heartbeats of all other activities, which go through
    the same loop. Temporal would give up all their attempts within seconds. So a thread watches the loop, and sends
    the heartbeats for as long as the loop does not respond.
    """

    def __init__(self) -> None:
        self._running: set[AsyncActivityHandle] = set()
        self._workers = 0
        self._stop = threading.Event()

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _RunningActivityTracker(next, self._running)

    @contextmanager
    def watching(self) -> Generator[None]:
        """Watch the current loop while a worker runs. The first worker starts the thread, and the last stops it."""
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
        """Ping the loop at intervals. This runs in the watching thread."""
        while not stop.wait(_INTERVAL) and not loop.is_closed():
            self._send_heartbeats_until_responsive(loop)

    def _send_heartbeats_until_responsive(self, loop: asyncio.AbstractEventLoop) -> None:
        """Ping the loop once. Until it responds, send the activities' heartbeats, and warn once of a long delay."""
        responded = threading.Event()
        pinged_at = time.monotonic()
        loop.call_soon_threadsafe(responded.set)

        has_warned = False
        while not responded.wait(_INTERVAL):
            if not loop.is_running() or not self._running:
                # A loop that has stopped will never respond, and without activities no heartbeat is due.
                return
            is_long = time.monotonic() - pinged_at >= _WARN_AFTER
            # This is None if a plain callback blocks the loop, and there is then no name to report.
            blocking_task = asyncio.current_task(loop)
            if is_long and blocking_task and not has_warned:
                has_warned = True
                log.warning(
                    "%s blocks the worker's event loop, which delays all its sagas: "
                    "declare a blocking tool with 'def', so that it runs in a thread",
                    blocking_task.get_name(),
                )
            asyncio.run(self._send_heartbeats())

    async def _send_heartbeats(self) -> None:
        beats = [handle.heartbeat(rpc_timeout=timedelta(seconds=1)) for handle in self._running.copy()]
        # Errors can be ignored: an activity learns of its cancellation or timeout from its own next heartbeat.
        await asyncio.gather(*beats, return_exceptions=True)


class _RunningActivityTracker(ActivityInboundInterceptor):
    """Keeps a handle of each running activity of ours in a set, from which ``BlockedLoopWatchdog`` sends heartbeats."""

    def __init__(self, inner: ActivityInboundInterceptor, running: set[AsyncActivityHandle]) -> None:
        super().__init__(inner)
        self._running = running

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        info = activity.info()
        # The heartbeats of the application's own activities may carry details, which ours would erase. And an activity
        # without a heartbeat timeout survives a blocked loop anyway.
        is_ours = input.fn.__module__.startswith(_OUR_PREFIX)
        if not is_ours or not info.heartbeat_timeout:
            return await super().execute_activity(input)

        if task := asyncio.current_task():
            # The warning about a blocked loop shows this name.
            task.set_name(info.activity_type)
        handle = activity.client().get_async_activity_handle(task_token=info.task_token)
        self._running.add(handle)
        try:
            return await super().execute_activity(input)
        finally:
            self._running.discard(handle)


class EmptySignalAndUpdateFilter(Interceptor):
    """Drops Countermand's signals and rejects its updates if they need an argument and have none.

    Only an encrypted payload proves that its sender has the key. A handler that is called without its argument would
    also fail every workflow task, and so block the saga forever.
    """

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _EmptySignalAndUpdateInbound


class _EmptySignalAndUpdateInbound(WorkflowInboundInterceptor):
    @override
    async def handle_signal(self, input: HandleSignalInput) -> None:
        needs_argument = input.signal.startswith(_OUR_PREFIX) and input.signal not in _SIGNALS_WITHOUT_ARGUMENT
        if needs_argument and not input.args:
            receiver = workflow.info().workflow_id
            workflow_logger.warning(
                "the signal %s to %s has no argument, and is dropped: use the 'countermand' command",
                input.signal,
                receiver,
            )
        else:
            await super().handle_signal(input)

    @override
    async def handle_update_handler(self, input: HandleUpdateInput) -> object:
        if input.update.startswith(_OUR_PREFIX) and not input.args:
            raise ApplicationError(f"the update {input.update} needs an argument")
        return await super().handle_update_handler(input)


class RestoreListener(Interceptor):
    """Has every workflow take note of a restore, also one that has yet to begin its saga."""

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        return _RestoreInbound


class _RestoreInbound(WorkflowInboundInterceptor):
    @override
    def init(self, outbound: WorkflowOutboundInterceptor) -> None:
        super().init(_RestoreOutbound(outbound))
        # A handler that is set any later would get a waiting signal only after the saga's first call.
        workflow.set_signal_handler(RESTORED, RestoreNotice())


class _RestoreOutbound(WorkflowOutboundInterceptor):
    @override
    def continue_as_new(self, input: ContinueAsNewInput) -> NoReturn:
        _pass_on_restore(input)
        super().continue_as_new(input)

    @override
    async def start_child_workflow(self, input: StartChildWorkflowInput) -> workflow.ChildWorkflowHandle[Any, Any]:
        _pass_on_restore(input)
        return await super().start_child_workflow(input)


def _pass_on_restore(run: ContinueAsNewInput | StartChildWorkflowInput) -> None:
    if is_restored():
        run.headers = {**run.headers, RESTORED: workflow.payload_converter().to_payload(STOPPED)}
