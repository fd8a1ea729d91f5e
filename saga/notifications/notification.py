"""A notification. A workflow of its own delivers it, so that neither a crash nor a receiver's outage loses it."""

import asyncio
from contextlib import suppress
from typing import Literal

from temporalio import workflow
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.model.recorded_answers import recorded_answer
from countermand.saga.model.retries import RETRY_ACTIVITY, SEND, Retry
from countermand.saga.model.types import Frozen, Text
from countermand.saga.model.workflow_ids import NOTIFY

HAS_RECEIVERS = "countermand.has_receivers"
"""The extern function that a worker with notification URLs offers to its workflows."""


class Notification(Frozen):
    """It leaves the system, so it has only ids and tool names: no arguments, results or errors of providers."""

    kind: Literal["needs_attention", "slow_rollback", "approval", "audit_backlog"]
    title: str
    body: Text


async def notify(notification: Notification, *, once_per: str) -> None:
    """From a workflow: log a notification, and have it sent unless one of its kind was sent for ``once_per``."""
    log = workflow.logger.info if notification.kind == "approval" else workflow.logger.warning
    log("%s: %s", notification.title, notification.body)
    workflow_id = f"{NOTIFY}{notification.kind}/{once_per}"
    if recorded_answer(workflow_id, answer=HAS_RECEIVERS in workflow.extern_functions()):
        # Otherwise a cancel of the caller would go to the child instead.
        await asyncio.shield(_start(notification, workflow_id))


def this_hour() -> str:
    """For ``once_per``, where one outage affects many sagas."""
    return f"{workflow.now():%Y-%m-%dT%H}"


async def _start(notification: Notification, workflow_id: str) -> None:
    with suppress(WorkflowAlreadyStartedError):
        await workflow.start_child_workflow(
            RETRY_ACTIVITY,
            Retry(activity=SEND, args=(notification,)),
            id=workflow_id,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        )
