"""One step's undo: the same in a saga's own workflow and in ``SettleSaga``. ``undo_order.py`` says when it may run.

An undo changes its step's ``compensation``::

    NONE --> PENDING --> DONE      the undo has removed the effect
                     --> NOOP      the undo has found nothing to remove
                     --> UNCLEAR   the undo has answered, and nothing says what that means: the rollback goes on
                     --> FAILED    the undo was refused, or unavailable for too long: an operator decides

An undo stays ``PENDING`` while it can be retried, while its provider has not finished, or while it waits for the undo
of a later step. A recheck for a late effect takes a step from any of the first three back to ``PENDING``.

An undo looks ahead. Say step 1 has placed an order, and step 2 has paid for it. Before the refund, step 1 is asked
whether it may still be undone. If the order has shipped, step 1 is ``FAILED`` with a conflict, and the refund waits.

While an undo is pending at its provider, each poll repeats it. The option ``heal_for`` sets how long an unavailable
undo is retried in the background; 0 disables those retries.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_scheduling import call_probe, call_undo, call_undoable
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.metrics import count_undo
from countermand.saga.execution.resets import recall_unanswered_undo
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo_order import is_unordered
from countermand.saga.model.activity_inputs import CONFLICT, REQUEST_FAILED, ProbeOutput, UndoOutput
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.default_timeouts import SHORT_WAIT
from countermand.saga.model.errors import ToolBusy
from countermand.saga.model.exception_formatting import as_time
from countermand.saga.model.pending import StepCompletion
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import CallOutcome, ProbeAnswer

_POLL_ATTEMPT = 2
"""The attempt number of each poll of a pending undo. A poll repeats the undo, so it never counts as the first.

The worker judges a first attempt differently: no earlier attempt can explain why that finds nothing to undo.
"""


async def undo_step(
    saga: LiveSaga,
    step: SagaStep,
    *,
    in_background: bool = False,
    actor: str = "executor",
    overwrites: bool = False,
) -> None:
    """Run a step's undo and record the outcome. An undo that fails stays pending if it can still be retried.

    Args:
        saga: The step's saga.
        step: The step to undo.
        in_background: Whether no caller waits. This then waits until the next attempt is due, and makes only that.
        actor: Who requested the undo, for the audit log.
        overwrites: Whether an operator has decided that the undo overwrites the step's conflict.
    """
    key = step.undo_key
    attempt = await _next_attempt(saga, step, in_background=in_background)

    if step.polling is not None and step.polling.received is not None:
        # A webhook or an operator has reported how the pending undo has ended, so no activity is needed.
        completion = step.polling.received.completion
        _record_completion(step, completion)
        _finish_attempt(saga, step, f"operator:{completion.by}")
        return

    overwrite = step.record.conflict.fingerprint if overwrites and step.record.conflict else None
    is_reported = in_background or actor != "executor"
    if step.undo.holds_saga or step.undo_key != key:
        # While this undo waited, another has looked ahead, or its provider has reported it as failed.
        return
    step.undo.start_attempt()

    heal_for = saga.options.heal_for
    try:
        # A caller is not kept waiting for another saga's lock. That wait is left to the attempts in the background.
        await _lock_again(saga, step, within=heal_for if in_background else timedelta())
        if not await _look_ahead(saga, step, is_single_attempt=attempt is not None):
            step.undo.stop_retries()
            return
        if step.record.undo_no is None:
            step.undo.assign_number(1 + max(other.record.undo_no or 0 for other in saga.steps))
        _share_liveness(saga, step)
        await _find_result(step)
        undone = await call_undo(
            step, attempt=attempt, spent=_is_spent(step, saga), overwrite=overwrite, is_reported=is_reported
        )
    except ToolBusy as busy:
        _record_busy(step, busy, in_background=in_background, may_retry=bool(heal_for))
    except ActivityError as error:
        # After a poll that has failed, the next poll follows even if nothing else is retried.
        _record_failure(step, error, may_retry=bool(heal_for or step.polling))
    else:
        await recall_unanswered_undo(step)
        _record_response(step, undone)
    _finish_attempt(saga, step, actor)

    if not step.leaves_no_effect:
        _expire_answers(saga)


def _expire_answers(saga: LiveSaga) -> None:
    """Have all steps asked again, since an order may ship while the saga waits."""
    for step in saga.steps:
        step.undo.ask_again()


async def _look_ahead(saga: LiveSaga, step: SagaStep, *, is_single_attempt: bool) -> bool:
    """Ask the steps that are still to be undone, and return whether this step's undo may run.

    Raises:
        ActivityError: A question got no answer. That counts as a failed attempt at this undo, and is retried with it.
    """
    if step.polling is not None or step.record.check is not None:
        return True
    ahead = [step] if is_unordered(step) else saga.steps[::-1]
    for other in ahead:
        if other.must_be_asked:
            _share_liveness(saga, other)
            await _ask(other, is_single_attempt=is_single_attempt)
        if other.undo.holds_saga:
            _expire_answers(saga)
            return False
    return True


async def _ask(step: SagaStep, *, is_single_attempt: bool) -> None:
    """Record the answer of a step's ``undoable``. Raises ``ActivityError`` if there is none."""
    try:
        await call_undoable(step, is_single_attempt=is_single_attempt)
    except ActivityError as error:
        if not isinstance(error.cause, ApplicationError) or error.cause.type != CONFLICT:
            raise
        # Otherwise its independent undo has begun meanwhile, and may be the very cause of the objection.
        if step.must_be_asked:
            _record_failure(step, error, may_retry=False)
    else:
        step.undo.allow()


def _share_liveness(saga: LiveSaga, step: SagaStep) -> None:
    """If another step has found its calling process gone, this one need not wait for that process again."""
    of_same_process = [other for other in saga.steps if other.call.queue == step.call.queue]
    step.client.record_liveness(is_unreachable=any(other.client.is_unreachable for other in of_same_process))


def _is_spent(step: SagaStep, saga: LiveSaga) -> bool:
    """Return True if a reservation has to stay counted, because a purchase may remain despite the rollback."""
    return any(purchase.may_be_in_effect for purchase in filter(step.covers, saga.steps))


async def _next_attempt(saga: LiveSaga, step: SagaStep, *, in_background: bool) -> int | None:
    """Wait until the undo is due. Returns the number of its single attempt, or None if Temporal is to retry it."""
    if (wait := step.polling) is not None:
        # In the foreground, ``await_undo`` has waited already, or an operator has asked for an attempt now.
        if in_background:
            await wait.until_due()
        # During the poll, no webhook may report an end that the poll's response could contradict.
        wait.stop_listening()
        return _POLL_ATTEMPT
    if not in_background:
        return None
    return await step.undo.next_retry(saga.options.heal_for)


async def await_undo(saga: LiveSaga, step: SagaStep) -> None:
    """Wait for a pending undo while the saga continues. If the saga fails or is cancelled, its rollback takes over."""

    def stopping() -> bool:
        return saga.failure is not None or workflow.cancellation_reason() is not None

    with suppress(asyncio.CancelledError):
        while step.polling is not None and step.record.compensation is CompensationStatus.PENDING and not stopping():
            await step.polling.until_due(interrupted=stopping)
            await undo_step(saga, step)


async def _find_result(step: SagaStep) -> None:
    """Probe a call that was pending, and record its result if it has finished.

    This has to precede the undo, because the probe can't find the result once the call is undone.
    """
    was_left_pending = step.call.reference is not None and step.outcome is CallOutcome.UNKNOWN
    is_poll_or_recheck = step.polling is not None or step.record.check is not None
    if not was_left_pending or is_poll_or_recheck:
        return
    if step.tool.probe is None or step.tool.undoes_without_result(step.call):
        # Nothing could find the result, or the undo does not need it.
        return

    await call_probe(step)
    # If the call is still pending, ``call_probe`` started polling. That must not be mistaken for a pending undo.
    step.stop_polling()
    if step.record.result is not None:
        step.forward.succeed_late()


def _record_response(step: SagaStep, undone: UndoOutput) -> None:
    """Record that an undo has returned: it is finished, or pending at its provider."""
    step.record_inner_calls(undone.inner_keys)
    if undone.pending is not None:
        step.wait_for(undone.pending, undo=True)
        step.undo.schedule()
        # The provider is reachable again, so polls replace retries.
        step.undo.stop_retries()
        return

    if undone.was_partial:
        step.forward.record_partial_effect()
    step.undo.finish(undone)
    step.stop_polling()


def _record_completion(step: SagaStep, completion: StepCompletion) -> None:
    """Record the end of a pending undo that a webhook or an operator has reported."""
    step.stop_polling()
    if completion.failure:
        step.undo.revert(completion.failure)
    else:
        step.undo.finish(UndoOutput(effective=True, evidence=step.record.evidence))


def _record_busy(step: SagaStep, busy: ToolBusy, *, in_background: bool, may_retry: bool) -> None:
    """Record that an undo did not get its locks. It stays pending if a later attempt will follow."""
    if in_background:
        # An attempt in the background waits for its locks for all of ``heal_for``, so usually no time is left. But
        # one that has to give way in a deadlock ends early, and is retried.
        may_retry = step.undo.retries is not None and not step.undo.retries.is_over
    step.undo.fail(str(busy), may_retry=may_retry)


def _record_failure(step: SagaStep, error: ActivityError, *, may_retry: bool) -> None:
    """Record that an undo's activity has failed. The undo stays pending if a later attempt could succeed."""
    reason = error.cause or error
    if isinstance(reason, ActivityTimeout):
        # If the time ran out between retries, the timeout's cause is the tool's last error, which says more.
        reason = reason.cause or reason
    tool_error = reason if isinstance(reason, ApplicationError) else None

    if step.undo.retries is not None:
        # The retries in the background have begun, so their own deadline decides.
        may_retry = not step.undo.retries.is_over
        step.undo.retries.record_retry_after(tool_error.next_retry_delay if tool_error else None)
    # For a step in doubt, no retry could find out which effect to undo.
    is_final = step.in_doubt or (tool_error is not None and tool_error.non_retryable)
    is_retried = may_retry and not is_final

    if tool_error is not None and REQUEST_FAILED in tool_error.details:
        step.stop_polling()
        step.undo.revert(truncated(str(reason)))
    elif tool_error is not None and tool_error.type == CONFLICT:
        conflict = Conflict.model_validate(tool_error.details[0])
        step.undo.fail(truncated(tool_error.message), may_retry=is_retried, conflict=conflict)
    else:
        step.undo.fail(truncated(str(reason)), may_retry=is_retried)


def _finish_attempt(saga: LiveSaga, step: SagaStep, actor: str) -> None:
    """Act on the recorded outcome of an attempt at an undo: release its locks, begin its watch, and audit it."""
    if (wait := step.polling) is not None:
        if step.record.compensation is CompensationStatus.PENDING:
            if not wait.overdue:
                # The provider is still working on the undo, and another poll follows.
                return
            step.undo.fail(f"{wait.pending.reference} was still pending at {as_time(wait.pending.deadline)}")
        # The undo needs an operator, but the provider may still report that it has finished.
        wait.listen()

    if step.leaves_no_effect or step.stays_unclear:
        saga.locks.release([step])
    if step.record.compensation is not CompensationStatus.PENDING:
        step.undo.stop_retries()
    if step.awaits_recheck and step.record.check is None:
        # The watch is counted from the undo itself, and its rechecks do not prolong it.
        step.undo.watch_from(workflow.now())

    if step.record.undo_no is None or _found_nothing_new(step):
        return
    count_undo(step)
    # Of the retries in the background, only the last gets an audit entry.
    if step.undo.retries is None:
        saga.journal.record_undo(step, actor)


def _found_nothing_new(step: SagaStep) -> bool:
    """Whether a recheck changed nothing, and another follows. Such rechecks would only fill the audit log."""
    if step.record.check is None or not step.awaits_recheck:
        return False
    return step.record.compensation is CompensationStatus.UNCLEAR or step.was_undone == step.record.check.was_undone


async def _lock_again(saga: LiveSaga, step: SagaStep, *, within: timedelta) -> None:
    """Acquire the locks of this step and of the other pending undos.

    A rollback or a recovery already holds these locks. A committed saga has released them, so its revocation may have
    to wait for them, for up to ``within``.
    """
    if not step.call.locks:
        return
    pending = [other for other in saga.steps if other.record.compensation is CompensationStatus.PENDING]
    await saga.locks.acquire([step, *pending], within)


async def recheck_undo(saga: LiveSaga, step: SagaStep, *, in_background: bool = False) -> None:
    """Wait until a step's next recheck is due, then repeat its undo. The last one runs when its window ends."""
    is_last = await step.until_next_recheck()
    step.undo.start_recheck(is_last=is_last)
    await undo_step(saga, step, in_background=in_background)


async def recheck_inline(saga: LiveSaga, step: SagaStep) -> None:
    """Run all rechecks of a step in a saga that continues. If that would take too long, the step stays unchecked."""
    caller_waits = max(saga.options.recovery_time, SHORT_WAIT, step.tool.visible_within)
    while step.awaits_recheck and step.window <= caller_waits:
        await recheck_undo(saga, step)


async def probe_pivot(saga: LiveSaga, step: SagaStep) -> None:
    """Probe an irreversible call whose outcome is unknown, once. All undos wait for a definite answer.

    While the call's request may still arrive, only "landed" is definite. After that window "not landed" is too, and a
    probe that is unavailable is retried like an undo.
    """
    is_window_over = True
    if step.is_watched:
        is_window_over = await step.until_next_recheck()
    if is_window_over:
        await step.undo.next_retry(saga.options.heal_for)

    probed = await call_probe(step)
    # If the call is pending, ``call_probe`` set a poll schedule, which nothing here would poll.
    step.stop_polling()
    if is_window_over or probed.answer is ProbeAnswer.LANDED:
        _record_probe(saga, step, probed)


def _record_probe(saga: LiveSaga, step: SagaStep, probed: ProbeOutput) -> None:
    """Record what a probe says of an irreversible call. After ``give_up``, the saga needs an operator."""
    if probed.answer is ProbeAnswer.NOT_LANDED:
        # There was no pivot, so the undos of the other steps can run.
        step.forward.revise_outcome(CallOutcome.REFUSED)
        step.undo.reset()
        saga.locks.release([step])
    elif probed.answer is ProbeAnswer.LANDED:
        # The saga can't commit any more, because its caller was told that it failed. What a probe by values finds may
        # be a later, equal call, so its step stays in doubt.
        if not step.tool.probes_by_values:
            step.forward.revise_outcome(CallOutcome.DONE)
        step.undo.give_up()
    else:
        has_time_left = step.undo.retries is not None and not step.undo.retries.is_over
        # ``too_early``: the probe has found nothing, but its worker knows of an attempt that may still land.
        can_tell_later = step.forward.probe_unavailable or probed.too_early
        if not has_time_left or not can_tell_later:
            step.undo.give_up()

    if step.outcome is not CallOutcome.UNKNOWN:
        saga.journal.record_outcome(step)
