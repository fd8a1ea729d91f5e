"""Steps passed from one workflow to another, without the payloads that would exceed Temporal's size limits."""

from collections.abc import Iterable

from countermand.saga.execution.journal import args_digest, result_digest
from countermand.saga.execution.step import Step
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.sizes import CARRIED_BYTES, json_bytes
from countermand.saga.model.types import LeftOut

_REPEATED_BYTES = 128_000


def slim(steps: Iterable[RecordedStep], budget: int = CARRIED_BYTES) -> tuple[RecordedStep, ...]:
    """The steps, in order. Those that exceed the budget lose arguments and result, which the saga's histories have.

    Args:
        steps: The steps; one that is slim already stays slim.
        budget: Bytes of JSON for the arguments and results of all steps together.
    """
    carried: list[RecordedStep] = []
    for step in steps:
        size = json_bytes(step.args) + (0 if step.result is None else json_bytes(step.result))
        if size > budget:
            left_out = LeftOut(args=args_digest(step), result=result_digest(step))
            carried.append(step.model_copy(update={"args": {}, "result": None, "left_out": left_out}))
        else:
            budget -= size
            carried.append(step)
    return tuple(carried)


def repeated_steps(steps: Iterable[Step]) -> tuple[RecordedStep, ...]:
    """The steps that got an earlier result by ``once_per``. No history has them, but a repeated request needs them."""
    return slim((step.recorded() for step in steps if step.was_done_before), _REPEATED_BYTES)


def same_call(step: Step, other: Step) -> bool:
    """Whether two runs' steps are the same call: same number, tool and arguments."""
    if step.left_out is None and other.left_out is None:
        return (step.no, step.tool.name, step.args) == (other.no, other.tool.name, other.args)
    named = (step.no, step.tool.name, args_digest(step))
    return named == (other.no, other.tool.name, args_digest(other))
