"""Timeouts and retries of a tool's forward call, its undo and its probe, and of work that outlives a saga."""

from datetime import timedelta
from typing import Final, Literal

from countermand.saga.model.types import Frozen

CALL_TIMEOUT = timedelta(seconds=10)
"""The time limit of one attempt at a probe or a price, and the default for a call and its undo."""

LATE_WINDOW = timedelta(minutes=5)
"""How long an unanswered request is expected by default. Gateways give up after 30 to 60 s, and writes land later."""

SHORT_WAIT = timedelta(seconds=10)
"""The most that a caller, or a process that exits, waits for a late request. A longer watch runs in the background."""

UNDO_ATTEMPTS = 5
"""The default undo attempts while the saga's caller waits. Their 7.5 seconds of pauses let a provider restart."""

PROBE_ATTEMPTS = 3

FIRST_RETRY_PAUSE = timedelta(seconds=0.2)
LONGEST_RETRY_PAUSE = timedelta(seconds=5)
"""The pause between two attempts doubles from the first value to the second."""

MAX_RATE_WAIT = timedelta(minutes=4)
"""How long a running attempt may wait for its provider's rate limit. It ends before the default ``LATE_WINDOW``."""

BUSY_ATTEMPTS = 6
"""The attempts at a call whose provider is busy. Their pauses total 31 seconds, unless the provider sets them."""

HEARTBEAT_TIMEOUT = timedelta(seconds=3)
"""A lost worker is noticed after this time; an activity learns of its cancellation with its next heartbeat."""

SLOW_HEARTBEAT_TIMEOUT = timedelta(seconds=30)
"""The heartbeat timeout once the usual one has passed in every attempt: the worker may only be slow."""

ADMISSION_TIMEOUT = timedelta(minutes=10)
"""How long a run waits by default until its process lets its saga begin."""

LOCK_TIMEOUT = timedelta(seconds=30)
"""How long a call waits for what other sagas hold."""


def parse_retry_after(header: str) -> timedelta | None:
    """The delay in a ``Retry-After`` header (RFC 9110), at most a minute; None unless it is given in seconds."""
    if not header.isdecimal():
        return None
    # Python refuses to parse an integer with thousands of digits.
    seconds = int(header[:9])
    return timedelta(seconds=min(seconds, 60))


RETRY_ACTIVITY = "RetryActivity"
APPEND: Final = "append_to_audit_log"
SEND: Final = "send_notification"
HOLD_LATE: Final = "hold_late_result"


class Retry(Frozen):
    """The input of the workflow ``RetryActivity``. It can name no other activity: stored data never chooses code."""

    activity: Literal["append_to_audit_log", "send_notification", "hold_late_result"]
    args: tuple[object, ...]
