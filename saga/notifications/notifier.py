"""Sends notifications with Apprise. Their URLs contain tokens, so they never leave the worker."""

import asyncio
import warnings
from collections.abc import Callable, Sequence
from typing import cast

from temporalio import activity
from temporalio.exceptions import ApplicationError
from temporalio.worker import Interceptor, WorkflowInterceptorClassInput
from typing_extensions import override

from countermand._extras import needs_extra
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.masking import without_logs_of
from countermand.saga.model.retries import SEND
from countermand.saga.notifications.notification import HAS_RECEIVERS, Notification

_SEVERITIES = {"approval": "info", "slow_rollback": "warning"}


class Notifier(Interceptor):
    """Holds the receivers of a worker's notifications. Raises ``CountermandError`` if a URL is invalid."""

    def __init__(self, urls: Sequence[str]) -> None:
        # It loads over a hundred plugins, which a worker without URLs does not need.
        with needs_extra("notifications", "sending notifications"):
            from apprise import Apprise  # noqa: PLC0415

        # Its log quotes parts of the URLs, and its plugins import modules that Python has deprecated.
        with without_logs_of("apprise"), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            self._receivers = {number: Apprise(url) for number, url in enumerate(urls, start=1)}
        for number, receiver in self._receivers.items():
            if not receiver:
                raise CountermandError(
                    f"notification URL {number} of {len(urls)} is not valid: write it as Apprise expects, "
                    "such as slack://TOKEN_A/TOKEN_B/TOKEN_C or jsons://example.com/hook"
                )

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> None:
        input.unsafe_extern_functions[HAS_RECEIVERS] = lambda: True

    @activity.defn(name=SEND)
    async def send(self, notification: Notification) -> None:
        """Send a notification to the receivers that no earlier attempt has reached."""
        reached: set[int] = set(activity.info().heartbeat_details)
        severity = _SEVERITIES.get(notification.kind, "failure")
        for number in sorted(self._receivers.keys() - reached):
            send = cast("Callable[[str, str, str], object]", self._receivers[number].notify)
            with without_logs_of("apprise"):
                if await asyncio.to_thread(send, notification.body, notification.title, severity):
                    reached.add(number)
            activity.heartbeat(*reached)
        if missed := self._receivers.keys() - reached:
            raise ApplicationError(f"the receiver of notification URL {min(missed)} is down, or refused the message")
