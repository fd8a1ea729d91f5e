"""A line tells its swarm while it waits for a provider, so that another line can have its place."""

import asyncio
from contextlib import suppress
from datetime import datetime

from temporalio import workflow
from temporalio.exceptions import FailureError

from countermand.saga.execution.executor import Executor
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import Frozen
from countermand.saga.model.workflow_ids import SWARM

LINE_WAITS = "countermand.line_waits"


class LineWait(Frozen):
    """What a line waits for. Its saga's report has the rest."""

    message: str
    deadline: datetime


def report_waits(saga: Executor) -> None:
    """From now on, report a saga's pending steps to the swarm that started it, if any."""
    parent = workflow.info().parent
    if parent is not None and parent.workflow_id.startswith(SWARM):
        asyncio.create_task(_report(saga, parent.workflow_id))  # noqa: RUF006 - a workflow keeps its tasks


async def _report(saga: Executor, swarm_id: str) -> None:
    while True:
        await workflow.wait_condition(lambda: bool(saga.pending) and not saga.stopping)
        for step in saga.pending[:1]:
            wait = LineWait(message=truncated(step.message or step.tool, 200), deadline=step.deadline)
            await _send(swarm_id, saga.id, wait)
            await workflow.wait_condition(lambda key=step.key: all(other.key != key for other in saga.pending))
            await _send(swarm_id, saga.id, None)


async def _send(swarm_id: str, saga_id: str, wait: LineWait | None) -> None:
    # The swarm may have been terminated.
    with suppress(FailureError):
        await workflow.get_external_workflow_handle(swarm_id).signal(LINE_WAITS, args=[saga_id, wait])
