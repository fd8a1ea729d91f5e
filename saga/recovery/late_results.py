"""Undoes an effect that shows after its attempt was abandoned, unless its saga keeps the step.

Say a booking times out, and its undo finds nothing. A minute later, the thread that has sent it returns the booking.
The saga has ended by then, so the step is reopened in its next segment, which undoes it.
"""

from collections.abc import Sequence

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import ApplicationError

from countermand.saga.execution.results import is_other_result
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.default_timeouts import HOLD_LATE, REOPEN_LATER
from countermand.saga.model.ids import SagaName
from countermand.saga.model.reports import UNDONE, CauseKind, CompensationStatus, RollbackCause, SagaState
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import CallOutcome, JsonObject, ProbeAnswer, StepContext
from countermand.saga.pipeline.attempts import LateResult
from countermand.saga.recovery.send import check_has_ended, load_after_first_round, reopen


@activity.defn(name=HOLD_LATE)
async def hold_late_result(late: LateResult) -> None:
    """Make a late effect a residual. It fails, and so is retried, while the saga may still undo the effect itself."""
    client = activity.client()
    saga_id = late.call.saga_id
    ledger = await load_after_first_round(client, saga_id, late.call.execution)
    if ledger is None:
        raise ApplicationError(f"saga {saga_id} has no history: check {late.tool} at its provider", non_retryable=True)
    check_has_ended(ledger)

    step = ledger.saga.by_name.get(StepName(late.call.step_no, late.tool))
    if step is None:
        return
    tool = served_tools().named(late.tool)
    is_duplicate = _is_second_effect(late, step, tool)
    if is_duplicate and step.compensation is CompensationStatus.NONE and step.outcome is CallOutcome.DONE:
        why = f"step {step.no} ({late.tool}) may have had its effect twice: an abandoned attempt has succeeded"
        extra = extra_step(ledger.saga.steps, step, late.call, effect_no=late.call.attempt)
        await reopen_step(client, extra.changed(outcome=CallOutcome.DONE, result=late.result), why)
    elif is_duplicate or _is_unwanted(step, tool, ledger.saga.state):
        await reopen_step(client, landed(step, tool, late.result), f"{late.tool} had its effect late")


@activity.defn(name=REOPEN_LATER)
async def reopen_later(step: RecordedStep) -> None:
    """Reopen a step that has reached its saga just as that was resumed. It is retried until the resumed run ends."""
    await reopen_step(activity.client(), step, f"{step.tool} had its effect late")


def _is_second_effect(late: LateResult, step: RecordedStep, tool: ToolSpec) -> bool:
    """Whether an attempt that returned late had a second effect, besides the one that its step recorded.

    - A worker stalls before it sends its request. Another finds no effect, and resends the call.
    - The probe finds the server "a". The attempt's SDK gets no response, retries, and returns the server "b".
    """
    if tool.repeatable:
        return False
    if late.call.attempt < step.call.attempt:
        return True
    if tool.is_restorable:
        # What was found is the object, and not the call's result. And a repeated update sets the same values.
        return False
    return is_other_result(step.result or {}, late.result)


def extra_step(steps: Sequence[RecordedStep], step: RecordedStep, call: StepContext, *, effect_no: int) -> RecordedStep:
    """A step for an effect that a call has had besides its recorded one. ``effect_no`` tells these apart, from 1.

    It needs an operator. Its undo may find both effects, and its probe would find the one that has to remain.

    No two such effects share a number. In a saga of three steps, those of step 2 are steps 5, 8 and so on.
    """
    last_step_no = max(other.no for other in steps if not other.call.is_extra_effect)
    call = call.model_copy(update={"step_no": effect_no * last_step_no + step.no})
    return RecordedStep(tool=step.tool, call=call, args=step.args, outcome=CallOutcome.UNKNOWN, stray_attempt=False)


async def reopen_step(client: Client, step: RecordedStep, why: str) -> None:
    """Make a corrected step of a saga that has ended a residual."""
    cause = RollbackCause(kind=CauseKind.UNKNOWN, step_no=step.no, message=why)
    await reopen(client, SagaName(step.call.saga_id, step.call.execution), [step], cause)


def _is_unwanted(step: RecordedStep, tool: ToolSpec, state: SagaState | None) -> bool:
    """Return True if a late effect must become a residual: the saga neither keeps it nor has undone it."""
    if tool.undo is None:
        # Say an email got no response, its probe did not find it, and the saga continued or was rolled back without it.
        ended_without_commit = state in {*UNDONE, SagaState.KEPT, SagaState.NEEDS_ATTENTION}
        was_given_up = step.outcome is CallOutcome.UNKNOWN and ended_without_commit
        return was_given_up or step.probe is ProbeAnswer.NOT_LANDED
    if step.compensation is CompensationStatus.DONE or (step.result is not None and not tool.repeatable):
        # Without a key, this is the call's last attempt, and so the effect that the saga has dealt with. Of several
        # attempts with a key, one may have landed after the undo.
        return tool.repeatable
    # The undo has found nothing, has failed or is under way. A step that the saga keeps has no undo.
    return step.compensation is not CompensationStatus.NONE


def landed(step: RecordedStep, tool: ToolSpec, result: JsonObject) -> RecordedStep:
    """Return the step marked as done with this late result, and with its undo pending if the tool has one."""
    changes = {
        "outcome": CallOutcome.DONE,
        "is_late": step.is_late or step.outcome is not CallOutcome.DONE,
        "result": result,
        "compensation": CompensationStatus.PENDING if tool.undo else CompensationStatus.NONE,
        "check": None,
        # An undo that found nothing has used up its key, since the provider would repeat that response.
        "failed_undo": step.undo_ended if step.compensation is CompensationStatus.NOOP else None,
        "message": "",
    }
    return step.reopened(**changes)
