"""Limits that keep a saga's workflow able to send its next command, and leave its history room for the undos."""

from temporalio import workflow

from countermand.saga.execution.step import Step
from countermand.saga.model.sizes import (
    HISTORY_BYTES,
    HISTORY_EVENTS,
    IN_FLIGHT_BYTES,
    LARGEST_MAX_BYTES,
    MAX_STEPS,
    json_bytes,
    over_limit,
)


class InFlight:
    """Bounds the bytes of arguments that running calls have: calls that start together travel in one message."""

    def __init__(self) -> None:
        self._bytes: dict[Step, int] = {}

    async def acquire(self, step: Step) -> None:
        """Wait until a call may be sent. Raises ``CancelledError`` if it is cancelled first."""
        size = json_bytes(step.args)
        # All waiting calls wake up when there is room for one of them.
        while not self._fits(size):
            await workflow.wait_condition(lambda: self._fits(size))
        self._bytes[step] = size

    def release(self, step: Step) -> None:
        """Free the bytes of a call that has ended, and its probe too."""
        self._bytes.pop(step, None)

    def _fits(self, size: int) -> bool:
        return not self._bytes or sum(self._bytes.values()) + size <= IN_FLIGHT_BYTES


def too_large(step: Step) -> str | None:
    """Why a call's arguments are too large to be sent; None if they are not."""
    return over_limit("argument", json_bytes(step.args), min(step.tool.max_bytes, LARGEST_MAX_BYTES))


def limit_reached(steps: int) -> str | None:
    """Why a saga that has ``steps`` steps may take no other one: its history might not have room to undo them."""
    info = workflow.info()
    size, events = info.get_current_history_size(), info.get_current_history_length()
    why = None
    if steps >= MAX_STEPS:
        why = f"it has {steps} steps, and a saga may have {MAX_STEPS}"
    elif size >= HISTORY_BYTES:
        why = f"its history has {size:,} bytes, and may have {HISTORY_BYTES:,} while it takes steps"
    elif events >= HISTORY_EVENTS:
        why = f"its history has {events:,} events, and may have {HISTORY_EVENTS:,} while it takes steps"
    return f"the saga is full: {why}" if why is not None else None
