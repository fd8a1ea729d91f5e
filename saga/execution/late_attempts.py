"""Attempts that go on after Temporal gave them up: a thread can't be cancelled, and a process can be paused."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from typing import TypeVar

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.model.pending import StillPending
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT, HOLD_LATE, RETRY_ACTIVITY, Retry
from countermand.saga.model.scope import bound
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject, StepContext
from countermand.saga.model.workflow_ids import LATE

T = TypeVar("T")

_followed: ContextVar[bool] = ContextVar("followed", default=False)

_CLEAN_UP_SECONDS = 0.25
_RETRY_SECONDS = 5


class LateResult(Frozen):
    """What an attempt returned after it was given up."""

    tool: str
    call: StepContext
    result: JsonObject


class LateAttempts:
    """Follows the attempts of one worker to their real end."""

    def __init__(self) -> None:
        self._attempts: dict[asyncio.Task[JsonObject], str] = {}
        self._reports: set[asyncio.Task[None]] = set()

    def may_still_land(self, call: StepContext) -> bool:
        """Whether this worker still runs an attempt at a step, or a late one's effect may not be visible yet."""
        return call.step_key in self._attempts.values()

    async def run(self, tool: AnyTool, call: StepContext, attempt: Coroutine[None, None, JsonObject]) -> JsonObject:
        """Make an attempt. If it is cancelled and returns a result all the same, that is reported to its saga."""
        loop = asyncio.get_running_loop()
        late_after = loop.time() + HEARTBEAT_TIMEOUT.total_seconds()

        def forget(ended: asyncio.Task[JsonObject]) -> None:
            accepted = not ended.cancelled() and isinstance(ended.exception(), StillPending)
            if loop.time() > late_after and not accepted:
                # The saga counts the window from when it gave the attempt up, which may have been long before its end.
                loop.call_later(tool.late_window.total_seconds(), self._attempts.pop, ended)
            else:
                del self._attempts[ended]

        with bound(_followed, value=True):
            task = asyncio.create_task(attempt, name=tool.name)
        self._attempts[task] = call.step_key
        task.add_done_callback(forget)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            task.cancel()
            late_after = min(late_after, loop.time() + _CLEAN_UP_SECONDS)
            report = asyncio.create_task(_report(tool.name, call, task))
            self._reports.add(report)
            report.add_done_callback(self._reports.discard)
            await asyncio.wait([task], timeout=_CLEAN_UP_SECONDS)
            raise


async def in_thread(function: Callable[[], T]) -> T:
    """Run a blocking function. In an attempt that is followed, a cancel does not hide that its thread runs on."""
    if not _followed.get():
        return await asyncio.to_thread(function)
    cancelled = False

    def unless_cancelled() -> T:
        if cancelled:
            raise TimeoutError("the attempt was given up while it waited for a thread")
        return function()

    thread = asyncio.create_task(asyncio.to_thread(unless_cancelled))
    try:
        return await asyncio.shield(thread)
    except asyncio.CancelledError:
        cancelled = True
        return await thread


async def _report(tool: str, call: StepContext, attempt: asyncio.Task[JsonObject]) -> None:
    await asyncio.wait([attempt])
    if attempt.cancelled() or attempt.exception() is not None:
        return
    activity.logger.warning("%s (%s) had its effect after its attempt was given up", tool, call.step_key)
    await report_late(activity.client(), LateResult(tool=tool, call=call, result=attempt.result()))


async def report_late(client: Client, late: LateResult) -> None:
    """Have an effect undone whose result its saga has missed. Keeps trying while Temporal is unreachable."""
    call = late.call
    while True:
        try:
            # This activity's own queue may serve no workflows.
            saga = await client.get_workflow_handle(call.saga_id).describe()
            with suppress(WorkflowAlreadyStartedError):
                await client.start_workflow(
                    RETRY_ACTIVITY,
                    Retry(activity=HOLD_LATE, args=(late,)),
                    id=f"{LATE}{call.step_key}/{call.attempt}",
                    task_queue=saga.task_queue,
                )
        except RPCError as error:
            activity.logger.error("the late effect of %s could not be reported: %s", call.step_key, error)
            if error.status is not RPCStatusCode.NOT_FOUND:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
        return
