"""What workflow code needs to behave well under replays and cancellation."""

import asyncio
from collections.abc import Awaitable, Callable
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, FailureError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT, SLOW_HEARTBEAT_TIMEOUT
from countermand.saga.model.ids import SegmentId, first_later_segment
from countermand.saga.model.masked_logs import masking_logger

workflow_logger = workflow.LoggerAdapter(masking_logger("countermand"), None)
"""Our log, for workflow code: silent in a replay. Temporal's ``workflow.logger`` is the application's to configure."""

# Temporal's context would be appended to each line as a raw dictionary. It stays in the record's ``extra``.
workflow_logger.workflow_info_on_message = False


def recorded_flag(name: str, *, value: bool) -> bool:
    """Record ``value`` in the workflow's history and return it; on replay, return the recorded value instead.

    This lets workflow code act on something that may differ in a replay. A patch's marker records True, and no marker
    means False. Use each ``name`` only once.
    """
    # A first execution records False by writing no marker. A replay ignores ``value``, and looks for the marker.
    if not value and not workflow.unsafe.is_replaying():
        return False
    # In a new run, ``patched`` writes the marker and returns True. In a replay, it returns whether the marker is there.
    return workflow.patched(name)


async def wait_until(condition: Callable[[], bool], *, within: timedelta, summary: str | None = None) -> bool:
    """Wait for a condition, and return whether it came true in time. Temporal's UI shows ``summary`` on the timer.

    ``workflow.wait_condition`` with a timeout uses ``asyncio.wait_for``, whose timing differs between Python's
    versions. That reorders commands, so a worker on one version could not continue a saga that began on another.
    """
    if within <= timedelta():
        return condition()
    timer = asyncio.create_task(workflow.sleep(within, summary=summary))
    try:
        await workflow.wait_condition(lambda: timer.done() or condition())
        return not timer.done()
    finally:
        timer.cancel()


async def uninterrupted[T](work: Awaitable[T]) -> T:
    """Wait until a task or a coroutine has finished, however often the waiter is cancelled meanwhile."""
    task = asyncio.ensure_future(work)
    while not task.done():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            # The shield has kept the cancellation from the work. The waiter withdraws it, and waits again.
            waiter = asyncio.current_task()
            if waiter is not None:
                waiter.uncancel()
    return task.result()


def missed_heartbeat(error: ActivityError) -> bool:
    """Whether an activity's last attempt was given up for a late heartbeat. Its worker may be dead, or only slow."""
    return isinstance(error.cause, ActivityTimeout) and error.cause.type is TimeoutType.HEARTBEAT


async def despite_late_heartbeats[T](execute: Callable[..., Awaitable[T]]) -> T:
    """Run an idempotent activity so that a dead worker is replaced quickly, and a slow one does not fail it.

    ``execute`` gets the keyword argument ``heartbeat_timeout``. Raises ``ActivityError``.
    """
    try:
        return await execute(heartbeat_timeout=HEARTBEAT_TIMEOUT)
    except ActivityError as error:
        # A workflow that is being cancelled does not start the activity again.
        if not missed_heartbeat(error) or workflow.cancellation_reason() is not None:
            raise
    # Every attempt may have missed its heartbeat only because the worker is slow, so it now gets more time.
    return await execute(heartbeat_timeout=SLOW_HEARTBEAT_TIMEOUT)


async def cancel_workflow(workflow_id: str, reason: str) -> None:
    """From within a workflow, request the cancellation of another workflow. Does nothing if the other has closed."""
    try:
        await workflow.get_external_workflow_handle(workflow_id).cancel(reason=reason)
    except FailureError:
        workflow_logger.info("workflow %s had closed before it could be cancelled", workflow_id)


async def signal_workflow(workflow_id: str, name: str, value: object, *, run_id: str | None = None) -> bool:
    """From within a workflow, signal another. Returns False if the other has closed."""
    try:
        await workflow.get_external_workflow_handle(workflow_id, run_id=run_id).signal(name, value)
    except FailureError:
        return False
    return True


def next_segment() -> SegmentId:
    """From a saga's own workflow, the segment that would follow it. This also names the saga's execution."""
    info = workflow.info()
    # The original run's id is the same after a reset, and new if the workflow's id is used again.
    return first_later_segment(
        info.workflow_id, info.original_execution_run_id, info.parent and info.parent.workflow_id
    )
