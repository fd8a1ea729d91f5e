"""The outcome of a forward call: done, refused or unknown."""

import asyncio
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_calls import call_probe
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import REFUSED, UNAVAILABLE, StepOutput
from countermand.saga.model.pending import Delivery
from countermand.saga.model.reports import CauseKind
from countermand.saga.model.types import Effect, Outcome, ProbeAnswer
from countermand.saga.model.wording import as_time

_NO_RESULT = "it landed, but its result is not known, or is over max_bytes"


def record_answer(step: Step, output: StepOutput) -> None:
    """Record the outcome of a call that has answered, or that it is pending."""
    if output.pending is not None:
        step.wait_for(output.pending)
    elif output.failure is not None:
        step.fail(output.failure.outcome, output.failure.kind, output.failure.message)
        step.partly_done = output.failure.partly_done
    else:
        step.outcome = Outcome.DONE
    step.result, step.stray_attempt = output.result, output.attempt > 1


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
    if isinstance(reason, CancelledError):
        step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
    elif isinstance(reason, ApplicationError) and reason.type == UNAVAILABLE:
        step.fail(Outcome.UNKNOWN, CauseKind.UNAVAILABLE, reason.message)
    else:
        step.fail(Outcome.UNKNOWN, CauseKind.UNKNOWN, str(reason or error))
    if step.tool.effect is Effect.READ:
        step.outcome = Outcome.REFUSED
    elif not step.stopped:
        await ask_probe(step)
        if step.outcome is Outcome.DONE and step.result is None:
            step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


async def ask_probe(step: Step) -> None:
    """Ask the tool's probe, if it has one, about a call that returned no result.

    "Not landed" does not make it a refusal: a request can take effect after its error, as behind a proxy's 504. A step
    that has an undo stays unknown, and is undone. For an irreversible one, this asks until ``late_window`` has passed.
    """
    if step.tool.probe is None:
        return
    probed = await call_probe(step)
    left, pause = step.tool.late_window if step.irreversible else timedelta(), timedelta(seconds=1)
    while probed.answer is not ProbeAnswer.LANDED and left > timedelta() and step.call.reference is None:
        await workflow.sleep(min(pause, left))
        left, pause = left - pause, 2 * pause
        probed = await call_probe(step)
    may_finish_later = step.call.reference is not None and not probed.failure
    if probed.answer is ProbeAnswer.LANDED:
        step.outcome, step.failure = Outcome.DONE, None
    elif not may_finish_later and probed.answer is ProbeAnswer.NOT_LANDED and step.irreversible:
        step.outcome = Outcome.REFUSED


async def await_outcome(step: Step) -> None:
    """Wait until a pending call is done, has failed, is overdue or is cancelled, and record that."""
    polls = step.tool.probe is not None or step.tool.effect is Effect.READ
    step.outcome = step.failure = None
    while step.outcome is None and (wait := step.wait) is not None:
        with suppress(asyncio.CancelledError):
            if not _is_cancelled(step):
                await wait.until_due(polls=polls)
                if polls and wait.delivery is None:
                    await _poll(step)
        if wait.delivery is not None:
            _complete(step, wait.delivery)
        elif step.outcome is None and _is_cancelled(step):
            step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it was pending")
        elif step.outcome is None and wait is step.wait and wait.overdue:
            awaited = wait.pending.message or wait.pending.reference
            step.fail(
                Outcome.UNKNOWN, CauseKind.EXPIRED, f"waited for {awaited} until {as_time(wait.pending.deadline)}"
            )
    step.wait = None
    if step.tool.effect is Effect.READ and step.result is None:
        step.outcome = Outcome.REFUSED


def _is_cancelled(step: Step) -> bool:
    """Not by the exception: an activity that is under way swallows the cancel of its task."""
    return (step.stopped or step.withdrawn) and not step.irreversible


async def _poll(step: Step) -> None:
    probed = await call_probe(step)
    if probed.failure:
        _record_failure(step, probed.failure)
    elif step.result is not None:
        step.outcome = Outcome.DONE
    elif probed.answer is ProbeAnswer.LANDED:
        step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


def _complete(step: Step, delivery: Delivery) -> None:
    step.completed_by = f"operator:{delivery.completion.by}"
    if delivery.result is None:
        _record_failure(step, delivery.completion.failure)
    else:
        step.outcome, step.result = Outcome.DONE, delivery.result


def _record_failure(step: Step, reason: str) -> None:
    step.refuse(reason)
    if step.tool.undoes_by_key and step.tool.undo is not None:
        # Such an undo harms nobody, and closes what the user could still try again, such as a declined payment.
        step.outcome = Outcome.UNKNOWN
