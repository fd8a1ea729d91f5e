"""The outcome of a forward call that returned no result: refused, done after all, or unknown."""

from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_calls import call_probe
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import (
    REFUSED,
    RESULT_INVALID,
    RESULT_TOO_LARGE,
    UNAVAILABLE,
)
from countermand.saga.model.types import CauseKind, Effect, Outcome, ProbeAnswer


async def find_outcome(step: Step, error: ActivityError) -> None:
    """Record the outcome of a call whose last attempt ended with this error."""
    reason = error.cause
    if isinstance(reason, ApplicationError) and reason.type == REFUSED:
        step.fail(Outcome.REFUSED, CauseKind.REFUSED, reason.message)
        return
    if (
        isinstance(reason, ActivityTimeout)
        and reason.type is TimeoutType.SCHEDULE_TO_START
        and not step.tool.repeatable
    ):
        step.refuse("not run, because its process did not take the call")
        return
    if isinstance(reason, ApplicationError) and reason.type == RESULT_TOO_LARGE:
        # The call was made, so no probe is needed; but without its result the saga can't continue.
        step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, reason.message)
    elif isinstance(reason, CancelledError):
        step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
    elif isinstance(reason, ApplicationError) and reason.type == UNAVAILABLE:
        step.fail(Outcome.UNKNOWN, CauseKind.UNAVAILABLE, reason.message)
    else:
        step.fail(Outcome.UNKNOWN, CauseKind.UNKNOWN, str(reason or error))
    if step.tool.effect is Effect.READ:
        step.outcome = Outcome.REFUSED
    elif not step.stopped and step.failure and step.failure.kind is not CauseKind.LIMIT:
        await ask_probe(step)
        if step.outcome is Outcome.DONE and step.result is None:
            # The forward call may already have said why its result can't be used.
            why = "it landed, but its result is not known, or is over max_bytes"
            if isinstance(reason, ApplicationError) and reason.type == RESULT_INVALID:
                why = reason.message
            step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, why)


async def ask_probe(step: Step) -> None:
    """Ask the tool's probe, if it has one, about a call that returned no result.

    "Not landed" does not make it a refusal: a request can take effect after its error, as behind a proxy's 504. A step
    that has an undo stays unknown, and is undone. For an irreversible one, this asks until ``late_window`` has passed.
    """
    if step.tool.probe is None:
        return
    answer = await call_probe(step)
    left, pause = step.tool.late_window if step.irreversible else timedelta(), timedelta(seconds=1)
    while answer is not ProbeAnswer.LANDED and left > timedelta():
        await workflow.sleep(min(pause, left))
        left, pause = left - pause, 2 * pause
        answer = await call_probe(step)
    if answer is ProbeAnswer.LANDED:
        step.outcome, step.failure = Outcome.DONE, None
    elif answer is ProbeAnswer.NOT_LANDED and step.irreversible:
        step.outcome = Outcome.REFUSED
