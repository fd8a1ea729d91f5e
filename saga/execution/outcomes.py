"""The outcome of a forward call that returned no result: refused, done after all, or unknown."""

from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_calls import call_probe
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import (
    REFUSED,
    RESULT_INVALID,
    RESULT_TOO_LARGE,
    UNAVAILABLE,
    Earlier,
)
from countermand.saga.model.types import CauseKind, Effect, Outcome, ProbeAnswer


async def find_outcome(step: Step, error: ActivityError, *, took_long: bool) -> None:
    """Record the outcome of a call that failed.

    Args:
        step: The call.
        error: How its last attempt ended.
        took_long: Whether an earlier attempt may have timed out. It may still run, whatever ended the last one.
    """
    reason = error.cause
    if isinstance(reason, ApplicationError) and reason.type == REFUSED:
        step.fail(Outcome.REFUSED, CauseKind.REFUSED, reason.message)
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
        may_run = took_long or step.earlier is Earlier.MAY_RUN or isinstance(reason, ActivityTimeout)
        await ask_probe(step, may_run=may_run)
        if step.outcome is Outcome.DONE and step.result is None:
            # The forward call may already have said why its result can't be used.
            why = "it landed, but its result is not known, or is over max_bytes"
            if isinstance(reason, ApplicationError) and reason.type == RESULT_INVALID:
                why = reason.message
            step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, why)


async def ask_probe(step: Step, *, may_run: bool) -> None:
    """Ask the probe about a call that returned no result.

    "Not landed" is final only when no attempt can still be running. If one can, and the provider would accept it after
    the undo, this asks again until ``start_to_close`` is over.
    """
    until = workflow.now() + step.tool.policy.start_to_close
    pause = timedelta(seconds=1)
    answer = await call_probe(step)
    while answer is not ProbeAnswer.LANDED and may_run and (step.irreversible or not step.tool.rejects_late_calls):
        # If the probe itself took longer than that, it is asked once more without a pause.
        if (left := until - workflow.now()) > timedelta():
            await workflow.sleep(min(pause, left))
        pause *= 2
        answer = await call_probe(step)
        may_run = workflow.now() < until
    if answer is ProbeAnswer.LANDED:
        step.outcome, step.failure = Outcome.DONE, None
    elif answer is ProbeAnswer.NOT_LANDED and not may_run:
        step.outcome = Outcome.REFUSED
