"""What workflow code needs to behave well under replays and cancellation."""

import asyncio
from collections.abc import Awaitable

from temporalio import workflow
from temporalio.exceptions import FailureError


def recorded_answer(question: str, *, answer: bool) -> bool:
    """Record ``answer`` in the workflow's history and return it; on replay, return the recorded answer instead.

    A patch's marker records True, and no marker means False. Each question can be asked once.
    """
    return (answer or workflow.unsafe.is_replaying()) and workflow.patched(question)


async def uninterrupted(work: Awaitable[None]) -> None:
    """Wait until a task or a coroutine has finished, however often the waiter is cancelled meanwhile."""
    task = asyncio.ensure_future(work)
    while not task.done():
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            waiter = asyncio.current_task()
            if waiter is not None:
                waiter.uncancel()
    task.result()


async def cancel_workflow(workflow_id: str, reason: str) -> None:
    """Request the cancellation of another workflow, from within a workflow; does nothing if that one has closed."""
    try:
        await workflow.get_external_workflow_handle(workflow_id).cancel(reason=reason)
    except FailureError:
        workflow.logger.info("workflow %s had closed before it could be cancelled", workflow_id)
