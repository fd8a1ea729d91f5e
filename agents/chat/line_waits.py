"""A line of a batch signals the batch workflow while it waits, so that another line can use its concurrency slot."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from operator import not_
from typing import TYPE_CHECKING

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import FailureError

from countermand.saga.model.reports import ApprovalRequest
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import FrozenModel

if TYPE_CHECKING:
    from countermand.saga.execution.executor import SagaExecutor

LINE_WAITS = "countermand.line_waits"
"""The signal by which a batch line tells the batch workflow what it waits for; also that wait's key in its memo."""

THE_MODEL = "the model"
"""A line that waits for this keeps its slot, because the next line would only wait too."""


class BatchLineWait(FrozenModel):
    """What a batch line waits for, such as an approval, a provider or its model, and until when."""

    message: str
    deadline: datetime
    is_approval: bool = Field(default=False, exclude_if=not_)
    quota_error: str = Field(default="", exclude_if=not_, description="If the model's quota seems to be used up.")


def wait_of(saga: SagaExecutor, approvals: Sequence[ApprovalRequest]) -> BatchLineWait | None:
    """The first approval or pending step that a saga waits for; None if there is none."""
    if saga.stopping:
        return None
    if approvals:
        return BatchLineWait(
            message=f"an approval of {approvals[0].tool}", deadline=approvals[0].expires, is_approval=True
        )
    if not saga.pending:
        return None
    step = saga.pending[0]
    message = f"the provider of {step.tool}" if step.is_recovery or not step.message else step.message
    return BatchLineWait(message=truncated(message, 200), deadline=step.deadline)


def report_waits(current_wait: Callable[[], BatchLineWait | None]) -> None:
    """Start a task that reports each change of a saga's wait to the batch that started it, if there is one."""
    parent = workflow.info().parent
    if parent is not None:
        asyncio.create_task(_report_waits(parent.workflow_id, current_wait))  # noqa: RUF006 - a workflow keeps its tasks


async def _report_waits(batch_id: str, current_wait: Callable[[], BatchLineWait | None]) -> None:
    reported: BatchLineWait | None = None

    def has_changed() -> bool:
        return current_wait() != reported

    while True:
        await workflow.wait_condition(has_changed)
        reported = current_wait()
        # A client reads the memo without a worker, and while no batch workflow runs.
        workflow.upsert_memo({LINE_WAITS: reported})
        # The batch's workflow may have been terminated.
        with suppress(FailureError):
            batch = workflow.get_external_workflow_handle(batch_id)
            await batch.signal(LINE_WAITS, args=[workflow.info().workflow_id, reported])
