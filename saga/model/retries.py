"""Timeouts and retries of a tool's forward call, its undo and its probe, and of work that outlives a saga."""

from datetime import timedelta
from typing import Final, Literal

from countermand.saga.model.types import Frozen


class CallPolicy(Frozen):
    """The timeout and retries of a tool's call or undo. Set them with ``Execution``.

    Attributes:
        start_to_close: The time limit of one attempt.
        initial_interval: The pause before the first retry.
        maximum_interval: The longest pause between attempts.
        max_attempts: None means ``SagaOptions.max_attempts`` for a forward call, and no limit otherwise.

    Example::

        timeout = book_flight.declaration.policy.start_to_close
    """

    start_to_close: timedelta = timedelta(seconds=10)
    initial_interval: timedelta = timedelta(milliseconds=200)
    maximum_interval: timedelta = timedelta(seconds=5)
    max_attempts: int | None = None


FORWARD_POLICY = CallPolicy()
UNDO_ATTEMPTS = 5
UNDO_POLICY = CallPolicy(max_attempts=UNDO_ATTEMPTS, initial_interval=timedelta(seconds=0.5))
"""The attempts that the saga's caller waits for: 7.5 seconds, in which a provider can restart."""
BUSY_ATTEMPTS = 6
"""The attempts at a call whose provider answers that it is busy; if it does not say for how long, within 31 seconds."""
PROBE_POLICY = CallPolicy(max_attempts=3)

HEARTBEAT_TIMEOUT = timedelta(seconds=3)
"""A lost worker is noticed after this time; an activity learns of its cancellation with its next heartbeat."""

LOCK_TIMEOUT = timedelta(seconds=30)
"""How long a call waits for what other sagas hold."""


def parse_retry_after(header: str) -> timedelta | None:
    """The delay in a ``Retry-After`` header (RFC 9110), at most a minute; None unless it is given in seconds."""
    return timedelta(seconds=min(int(header[:9]), 60)) if header.isdecimal() else None


RETRY_ACTIVITY = "RetryActivity"
APPEND: Final = "append_to_audit_log"
SEND: Final = "send_notification"
HOLD_LATE: Final = "hold_late_result"


class Retry(Frozen):
    """The input of the workflow ``RetryActivity``. It can name no other activity: stored data never chooses code."""

    activity: Literal["append_to_audit_log", "send_notification", "hold_late_result"]
    args: tuple[object, ...]
