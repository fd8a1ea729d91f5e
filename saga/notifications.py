"""Notifies operators of sagas and approvals that need their attention.

A workflow calls ``notify``, which starts another workflow to deliver the message. So neither a crash nor a receiver's
outage loses it. That workflow's id is made from ``once_per``, and Temporal starts an id only once, so a thousand sagas
that report one outage send one message.
"""

import asyncio
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Literal, cast, override

from pydantic import Field
from temporalio import activity, workflow
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput

from countermand._imports import needs_extra
from countermand.saga.model.default_timeouts import RETRY_ACTIVITY, SEND, RetryActivityInput
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import NOTIFY
from countermand.saga.model.masking import without_logs_of
from countermand.saga.model.types import FrozenModel, Text
from countermand.saga.model.workflow_helpers import recorded_flag, workflow_logger

HAS_RECEIVERS = "countermand.has_receivers"
"""The extern function that a worker with notification URLs offers to its workflows."""

_SEVERITIES = {"approval": "info", "slow_rollback": "warning"}


class Notification(FrozenModel):
    """A message to operators. It leaves the system, so it has only ids and tool names: no arguments or results."""

    kind: Literal["needs_attention", "slow_rollback", "approval", "audit_backlog", "rejected_completion"]
    title: str
    body: Text
    page: str = Field(default="", exclude_if=lambda page: not page, description="Its path on the web page.")


async def notify(notification: Notification, *, once_per: str) -> None:
    """Log a notification from a workflow, and have it sent unless one of its kind was sent for ``once_per``."""
    log = workflow_logger.info if notification.kind == "approval" else workflow_logger.warning
    log("%s: %s", notification.title, notification.body)
    workflow_id = f"{NOTIFY}{notification.kind}/{once_per}"
    # The flag is recorded, because a replay may run on a worker that has other receivers, or none.
    if recorded_flag(workflow_id, value=HAS_RECEIVERS in workflow.extern_functions()):
        # Without the shield, a cancel of the caller would be passed on to the child workflow that delivers it.
        await asyncio.shield(_start(notification, workflow_id))


def this_hour() -> str:
    """Return the current hour. As ``once_per``, it limits an outage that hits many sagas to one message an hour."""
    return f"{workflow.now():%Y-%m-%dT%H}"


async def _start(notification: Notification, workflow_id: str) -> None:
    """Start the workflow that delivers a notification, unless its id shows that the notification is a repeat."""
    with suppress(WorkflowAlreadyStartedError):
        await workflow.start_child_workflow(
            RETRY_ACTIVITY,
            RetryActivityInput(activity=SEND, args=(notification,)),
            id=workflow_id,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        )


# Sends notifications with Apprise. Their URLs contain tokens, so they never leave the worker.


class Notifier(Interceptor):
    """Holds the receivers of a worker's notifications. Raises ``CountermandError`` if a URL is invalid.

    With the address of the web page, ``site``, notifications link to it.
    """

    def __init__(self, urls: Sequence[str], site: str = "") -> None:
        self._site = site.rstrip("/")
        # Apprise loads over a hundred plugins, which a worker without URLs does not need.
        with needs_extra("notifications", "sending notifications"):
            from apprise import Apprise  # noqa: PLC0415

        # Apprise's log quotes parts of the URLs, and its plugins import modules that Python has deprecated.
        with without_logs_of("apprise"), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self._receivers = {number: Apprise(url) for number, url in enumerate(urls, start=1)}
        for number, receiver in self._receivers.items():
            # Apprise does not raise for an invalid URL: the object is then empty.
            if not receiver:
                raise CountermandError(
                    f"notification URL {number} of {len(urls)} is not valid: write it as Apprise expects, "
                    "such as slack://TOKEN_A/TOKEN_B/TOKEN_C or jsons://example.com/hook"
                )

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        # This intercepts nothing. It is only the hook by which a worker can offer a function to its workflows.
        input.unsafe_extern_functions[HAS_RECEIVERS] = lambda: True

    @activity.defn(name=SEND)
    async def send(self, notification: Notification) -> None:
        """Send a notification to the receivers that no earlier attempt has reached."""
        # Temporal passes the last heartbeat of an attempt to the next attempt.
        reached: set[int] = set(activity.info().heartbeat_details)
        severity = _SEVERITIES.get(notification.kind, "failure")
        body = notification.body
        if self._site and notification.page:
            body += f"\n{self._site}{notification.page}"

        for number in sorted(self._receivers.keys() - reached):
            send = cast("Callable[[str, str, str], object]", self._receivers[number].notify)
            with without_logs_of("apprise"):
                if await asyncio.to_thread(send, body, notification.title, severity):
                    reached.add(number)
            activity.heartbeat(*reached)

        if missed := self._receivers.keys() - reached:
            raise ApplicationError(f"the receiver of notification URL {min(missed)} is down, or refused the message")
