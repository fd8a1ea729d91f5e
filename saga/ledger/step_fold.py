"""What each event means for its step, since its workflow has last written that step whole.

That is enough to recover a saga whose workflow runs no more code::

    CallSent     the step is unknown: it may have had its effect
    CallEnded    it is done, with this result; after a timeout, it stays unknown
    UndoSent     its compensation is pending
"""

from collections.abc import Mapping
from datetime import datetime

from countermand.saga.ledger.events import (
    CallEnded,
    CallSent,
    NoAnswer,
    NotTaken,
    Probed,
    Raised,
    Reported,
    StepEvent,
    UndoEnded,
    UndoSent,
    UndoUnanswered,
)
from countermand.saga.ledger.steps import RecordedStep, StepName, merged_keys
from countermand.saga.model.activity_inputs import ProbeOutput, StepOutput, UndoInput, UndoOutput
from countermand.saga.model.pending import Pending, ValidatedCompletion
from countermand.saga.model.reports import CauseKind, CompensationStatus
from countermand.saga.model.types import CallOutcome, JsonObject, ProbeAnswer

_NO_ANSWER = "timed out or cancelled"


def step_after(steps: Mapping[StepName, RecordedStep], event: StepEvent) -> RecordedStep | None:
    """Return the event's step as the event leaves it; None if the event says nothing without earlier ones."""
    step = steps.get(event.step)
    if isinstance(event, CallSent):
        return _call_sent(step, event)
    if isinstance(event, UndoSent):
        next_undo_no = 1 + max((other.undo_no or 0 for other in steps.values()), default=0)
        return _undo_sent(step or _step_from_undo(event), event, next_undo_no)
    return step and _after_outcome(step, event)


def _after_outcome(
    step: RecordedStep, event: CallEnded | Probed | UndoEnded | UndoUnanswered | Reported
) -> RecordedStep:
    match event:
        case CallEnded():
            return _call_ended(step, event)
        case Probed():
            return _probed(step, event.output, event.at)
        case UndoEnded() if _is_for_known_part(step, event.given):
            is_done = isinstance(event.end, UndoOutput) and event.end.status_after(None) is CompensationStatus.DONE
            return step.changed(has_removed_part=is_done)
        case UndoEnded():
            return _undo_ended(step, event)
        case UndoUnanswered():
            return step.changed(undo_lands_until=max(event.lands_until, step.undo_lands_until or event.lands_until))
        case Reported():
            return _reported(step, event.received, event.at)


def _call_sent(earlier: RecordedStep | None, sent: CallSent) -> RecordedStep:
    return RecordedStep(
        tool=sent.step.tool,
        call=sent.given.call,
        args=sent.given.args,
        snapshot=sent.given.snapshot,
        outcome=CallOutcome.UNKNOWN,
        answer=earlier.answer if earlier else "",
        lost_attempt=True,
        follows_lost_attempt=earlier is not None and earlier.lost_attempt,
        started=earlier.started if earlier else sent.at,
        undo_lands_until=earlier and earlier.undo_lands_until,
        inner_keys=earlier.inner_keys if earlier else (),
    )


def _call_ended(step: RecordedStep, ended: CallEnded) -> RecordedStep:
    """Return a step with the outcome that the end of an attempt shows. No refusal rules out an earlier attempt."""
    step = _attempt_ended(step, ended)
    # An activity with ``if_lost`` that no process takes leaves open whether the one before it has arrived.
    is_unconfirmed = ended.given.if_lost and isinstance(ended.end, NotTaken)
    is_lost = ended.end == NoAnswer(is_lost=True)
    if not ended.given.repeated and not is_unconfirmed:
        return step.changed(lost_attempt=is_lost)
    # A call that is resent for its undo has failed already, and only gains its result.
    outcome = CallOutcome.UNKNOWN if step.outcome is CallOutcome.REFUSED or step.call.for_undo else step.outcome
    return step.changed(outcome=outcome, stray_attempt=True, lost_attempt=is_lost or step.follows_lost_attempt)


def _attempt_ended(step: RecordedStep, ended: CallEnded) -> RecordedStep:
    match ended.end:
        case StepOutput():
            return _with_response(step, ended.end, ended.at)
        case NotTaken():
            message = "no process took it"
            return step.changed(outcome=CallOutcome.REFUSED, stray_attempt=False, message=message, ended=ended.at)
        case Raised(message=message, is_refusal=is_refusal, answer=answer):
            step = step.changed(answer=answer or step.answer)
            outcome = CallOutcome.REFUSED if is_refusal else CallOutcome.UNKNOWN
            return step.changed(outcome=outcome, stray_attempt=not is_refusal, message=message, ended=ended.at)
        case NoAnswer():
            return step.changed(message=_NO_ANSWER, ended=ended.at)


def _with_response(step: RecordedStep, output: StepOutput, at: datetime) -> RecordedStep:
    """Return a step with its call's response: a result, a failure, or that the call is pending."""
    step = step.changed(stray_attempt=False)
    if output.pending is not None:
        return _awaiting(step, output.pending, at)

    step = step.changed(result=output.result, snapshot=output.snapshot or step.snapshot, ended=at)
    failure = output.failure
    if failure is None:
        return step.changed(outcome=CallOutcome.DONE)

    step = step.changed(outcome=failure.outcome, partly_done=failure.partly_done, message=failure.message)
    # An output has this kind of failure only if the tool raised ``AtLeastPartlyDone``.
    if failure.kind is CauseKind.UNKNOWN:
        # The result names only a part of what the call may have done, so the call counts as unanswered.
        step = step.changed(result=None, known_part=output.result, stray_attempt=True)
    return step


def _probed(step: RecordedStep, probed: ProbeOutput, at: datetime) -> RecordedStep:
    """Add a probe's answer. If the call landed, the probe's result is the call's result."""
    if step.result is not None:
        return step
    if probed.pending is not None:
        return _awaiting(step, probed.pending, at)
    # The probe was a poll of a pending call, which may have ended now.
    if step.pending is not None:
        return _finished(step, probed.result, probed.failure, at)
    step = step.changed(probe=probed.answer)
    # A call that has landed without a usable result, say a result that is too large, stays unknown.
    if probed.answer is not ProbeAnswer.LANDED or probed.result is None:
        return step
    snapshot = probed.snapshot or step.snapshot
    return step.changed(outcome=CallOutcome.DONE, result=probed.result, snapshot=snapshot, message="")


def _awaiting(step: RecordedStep, pending: Pending, at: datetime) -> RecordedStep:
    """Return a step whose call is pending at its provider, or still is."""
    call = step.call.model_copy(update={"reference": pending.reference})
    return step.changed(call=call, pending=pending.of_step(step.tool, call, at, step.pending))


def _finished(step: RecordedStep, result: JsonObject | None, failure: str, at: datetime) -> RecordedStep:
    """Return a pending step updated with its final result or failure; unchanged if there is neither."""
    if result is None and not failure:
        return step
    if result is not None:
        outcome = CallOutcome.DONE
    elif step.stray_attempt or step.outcome is CallOutcome.DONE:
        # The request of an earlier attempt may still take effect, or an earlier report contradicts this one.
        outcome = CallOutcome.UNKNOWN
    else:
        outcome = CallOutcome.REFUSED
    return step.changed(outcome=outcome, result=result, message=failure, pending=None, ended=at)


def _reported(step: RecordedStep, received: ValidatedCompletion, at: datetime) -> RecordedStep:
    completion = received.completion
    if not completion.undo:
        return _finished(step, received.result, completion.failure, at)
    if completion.failure:
        return _reverted(step, completion.failure, at)
    return step.changed(compensation=CompensationStatus.DONE, message="", pending=None, undo_ended=at)


def _reverted(step: RecordedStep, message: str, at: datetime) -> RecordedStep:
    """Return a step whose undo has failed after its provider had accepted it. The next undo gets a new key."""
    return step.changed(
        compensation=CompensationStatus.FAILED, message=message, pending=None, undo_ended=at, failed_undo=at
    )


def _undo_sent(step: RecordedStep, sent: UndoSent, next_undo_no: int) -> RecordedStep:
    given = sent.given
    step = step.changed(check=given.check, conflict=None, failed_undo=given.reverted_at or step.failed_undo)
    if given.is_last_recheck:
        # The last recheck begins after the time in which a request can arrive.
        step = step.changed(stray_attempt=False)
    # The call was pending, and has failed. Its undo runs as a precaution, say so that the user can't try a declined
    # payment again. The executor counts such a step as unknown.
    if step.outcome is CallOutcome.REFUSED and step.call.reference:
        step = step.changed(outcome=CallOutcome.UNKNOWN)
    if given.call.undo_reference is None:
        # This is not a poll of a pending undo, so the saga no longer waits for what was pending.
        step = step.changed(pending=None)
    compensation = CompensationStatus.NONE if _is_for_known_part(step, given) else CompensationStatus.PENDING
    return step.changed(compensation=compensation, undo_no=step.undo_no or next_undo_no, undo_started=sent.at)


def _is_for_known_part(step: RecordedStep, given: UndoInput) -> bool:
    """Whether an undo covers only the known part of a failed call, and so does not undo its step.

    Say a call created two of three servers, and got no response for the third. The two are its known part. The rest
    of the effect may remain, and gets an undo without a result later.
    """
    return step.known_part is not None and _has_result(given)


def _step_from_undo(sent: UndoSent) -> RecordedStep:
    """Rebuild a step from its undo's input. A run that a reset has created undoes the calls of earlier runs."""
    given = sent.given
    has_answered = _has_result(given)
    return RecordedStep(
        tool=given.tool,
        # The undo's own key, and an operator's decision to overwrite a conflict, are no part of the call.
        call=given.call.model_copy(update={"key": given.call.step_key, "overwrite": None, "has_answered": False}),
        args=given.args,
        outcome=CallOutcome.DONE if has_answered else CallOutcome.UNKNOWN,
        result=given.result,
        snapshot=given.snapshot,
        started=sent.at,
        left_out=given.left_out,
        stray_attempt=not has_answered,
    )


def _has_result(given: UndoInput) -> bool:
    """Whether an undo has the call's result, or the digest of a result that was too large to carry."""
    return given.result is not None or (given.left_out is not None and given.left_out.result is not None)


def _undo_ended(step: RecordedStep, ended: UndoEnded) -> RecordedStep:
    match ended.end:
        case UndoOutput():
            return _with_undo_response(step, ended.end, ended)
        case NotTaken():
            # It was sent to the process that made the call, which is gone. It is sent again, to any other process.
            return step
        case Raised(message=message, is_reverted=True):
            return _reverted(step, message, ended.at)
        case Raised(message=message, is_final=is_final, conflict=conflict):
            # After any failure that is not final, the undo is tried again in the background.
            compensation = CompensationStatus.FAILED if is_final else CompensationStatus.PENDING
            return step.changed(compensation=compensation, message=message, conflict=conflict, undo_ended=ended.at)
        case NoAnswer():
            return step.changed(compensation=CompensationStatus.PENDING, message=_NO_ANSWER, undo_ended=ended.at)


def _with_undo_response(step: RecordedStep, undone: UndoOutput, ended: UndoEnded) -> RecordedStep:
    step = step.changed(inner_keys=merged_keys(step.inner_keys, undone.inner_keys))
    if undone.pending is not None:
        return step.changed(pending=undone.pending.of_step(step.tool, ended.given.call, ended.at, step.pending))
    return step.changed(
        compensation=undone.status_after(step.check),
        unclear_answer=undone.unclear_answer,
        partly_done=step.partly_done or undone.was_partial,
        evidence=undone.evidence,
        undo_ended=ended.at,
        pending=None,
    )
