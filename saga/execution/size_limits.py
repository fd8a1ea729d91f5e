"""Keeps a saga's payloads and history within Temporal's size limits, with room left for its undos."""

from collections.abc import Iterable

from temporalio import workflow

from countermand.saga.execution.audit_journal import args_digest, result_digest
from countermand.saga.execution.step import SagaStep
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.sizes import (
    HISTORY_BYTES,
    HISTORY_EVENTS,
    IN_FLIGHT_BYTES,
    MAX_BYTES,
    MAX_STEPS,
    TRANSFER_BYTES,
    json_bytes,
    over_limit,
)
from countermand.saga.model.types import PayloadRef

_REPEATED_BYTES = 128_000
"""The budget for the arguments and results of the steps that ``once_per`` did not repeat."""


class InFlightBytesLimiter:
    """Limits the total argument size of running calls, because calls that start together travel in one message."""

    def __init__(self) -> None:
        self._bytes: dict[SagaStep, int] = {}

    async def acquire(self, step: SagaStep) -> None:
        """Wait until a call may be sent. Raises ``CancelledError`` if it is cancelled first."""
        size = json_bytes(step.args) + _snapshot_bytes(step.record)
        # All waiting calls wake up when there is room for one of them, so each has to check again.
        while not self._fits(size):
            await workflow.wait_condition(lambda: self._fits(size))
        self._bytes[step] = size

    def release(self, step: SagaStep) -> None:
        """Free the bytes of a call, once it has ended, and so has any probe that carries its arguments again."""
        self._bytes.pop(step, None)

    def _fits(self, size: int) -> bool:
        """Whether there is room for a call of this size."""
        # A call that is over the limit by itself would otherwise wait forever.
        is_alone = not self._bytes
        return is_alone or sum(self._bytes.values()) + size <= IN_FLIGHT_BYTES


def too_large(step: SagaStep) -> str | None:
    """Why a call's arguments are too large to be sent; None if they are not."""
    return over_limit("argument", json_bytes(step.args), MAX_BYTES)


def limit_reached(steps: int) -> str | None:
    """Return why a saga with ``steps`` steps is full, or None. The limits leave its history room for the undos."""
    info = workflow.info()
    size = info.get_current_history_size()
    events = info.get_current_history_length()
    if steps >= MAX_STEPS:
        why = f"it has {steps} steps, and a saga may have {MAX_STEPS}"
    elif size >= HISTORY_BYTES:
        why = f"its history has {size:,} bytes, and may have {HISTORY_BYTES:,} while it takes steps"
    elif events >= HISTORY_EVENTS:
        why = f"its history has {events:,} events, and may have {HISTORY_EVENTS:,} while it takes steps"
    else:
        return None
    return f"the saga is full: {why}"


# Steps passed from one workflow to another, without the payloads that would exceed Temporal's size limits.


def slim(steps: Iterable[RecordedStep], budget: int = TRANSFER_BYTES) -> tuple[RecordedStep, ...]:
    """Return the steps, dropping the arguments and results that exceed the budget. The histories still have them.

    A step that loses them gets their digests as ``left_out``, by which ``load_payloads`` finds them again.

    Args:
        steps: The steps; one that is slim already stays slim.
        budget: Bytes of JSON for the arguments and results of all steps together.
    """
    slimmed: list[RecordedStep] = []
    for step in steps:
        size = json_bytes(step.args) + _snapshot_bytes(step)
        if step.result is not None:
            size += json_bytes(step.result)
        if size > budget:
            left_out = PayloadRef(args=args_digest(step), result=result_digest(step))
            slimmed.append(step.model_copy(update={"args": {}, "result": None, "snapshot": None, "left_out": left_out}))
        else:
            budget -= size
            slimmed.append(step)
    return tuple(slimmed)


def _snapshot_bytes(step: RecordedStep) -> int:
    return 0 if step.snapshot is None else json_bytes(step.snapshot.model_dump())


def repeated_steps(steps: Iterable[SagaStep]) -> tuple[RecordedStep, ...]:
    """The steps that got an earlier result by ``once_per``. No history has them, but a repeated request needs them."""
    return slim((step.recorded() for step in steps if step.was_done_before), _REPEATED_BYTES)


def same_call(step: SagaStep, other: SagaStep) -> bool:
    """Whether two runs' steps are the same call: same number, tool and arguments."""
    if step.no != other.no or step.tool.name != other.tool.name:
        return False
    if step.record.left_out is None and other.record.left_out is None:
        return step.args == other.args
    return args_digest(step.record) == args_digest(other.record)
