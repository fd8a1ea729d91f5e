"""One step's undo, and its place in the order of undos: the same in a saga's workflow and in that of its residuals."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_calls import call_probe, call_undo
from countermand.saga.execution.ledger import Ledger, count_undo
from countermand.saga.execution.step import Healing, Step
from countermand.saga.model.activity_inputs import CONFLICT, RESERVE_LIMIT, ProbeOutput, UndoOutput
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.errors import ToolBusy
from countermand.saga.model.pending import Completion
from countermand.saga.model.reports import Compensation, Residual, SagaState
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import Outcome, ProbeAnswer
from countermand.saga.model.wording import as_time


async def undo_step(
    ledger: Ledger, step: Step, *, healing: bool = False, actor: str = "executor", overwrites: bool = False
) -> None:
    """Run a step's undo and record the outcome. An undo that fails stays pending if it can still be retried.

    Args:
        ledger: The ledger of the step's saga.
        step: The step to undo.
        healing: Whether this is a background retry, for which no caller waits. ``Healing`` schedules such retries.
        actor: Who requested the undo, for the audit log.
        overwrites: Whether an operator has decided that it overwrites the step's conflict.
    """
    if step.undo_no is None:
        step.undo_no = 1 + max(other.undo_no or 0 for other in ledger.steps)
    heal_for, attempt = ledger.options.heal_for, await _next_attempt(ledger, step, healing=healing)
    if step.wait is not None and (delivery := step.wait.delivery) is not None:
        _complete(step, delivery.completion)
        _finish_attempt(ledger, step, f"operator:{delivery.completion.by}")
        return
    step.caller_gone = any(other.caller_gone for other in ledger.steps if other.call.queue == step.call.queue)
    step.evidence = "returned"
    overwrite = step.conflict.fingerprint if overwrites and step.conflict else None
    step.conflict = None
    try:
        await _lock_again(ledger, step, heal_for if healing else timedelta())
        await _find_result(step)
        undone = await call_undo(step, attempt=attempt, spent=_is_spent(step, ledger), overwrite=overwrite)
    except ToolBusy as busy:
        # After it has given way in a deadlock, there is time left for another attempt.
        is_over = (step.healing is None or step.healing.is_over) if healing else not heal_for
        step.compensation = Compensation.FAILED if is_over else Compensation.PENDING
        step.undo_error = str(busy)
    except ActivityError as error:
        _record_failure(step, error, may_heal=bool(heal_for or step.wait))
    else:
        _record_answer(step, undone)
    _finish_attempt(ledger, step, actor)


def _is_spent(step: Step, ledger: Ledger) -> bool:
    """Return True if the step reserves part of a daily limit, and a later purchase may remain despite the rollback.

    The history does not say which purchases a reservation covers, so every reservation before that purchase is kept.
    """
    return step.tool.name == RESERVE_LIMIT and any(
        other.no > step.no and other.tool.price and other.may_be_in_effect
        for other in ledger.steps
        if ledger.failure is not None or other.compensation is not Compensation.NONE
    )


async def _next_attempt(ledger: Ledger, step: Step, *, healing: bool) -> int | None:
    """Wait until the undo is due; returns the number of its single attempt, or None if Temporal retries it."""
    if (wait := step.wait) is not None:
        if healing:
            await wait.until_due()
        wait.listening = False
        return 2
    if not healing:
        return None
    step.healing = step.healing or Healing(ledger.options.heal_for)
    return await step.healing.next_attempt()


async def await_undo(ledger: Ledger, step: Step) -> None:
    """Wait for a pending undo while the saga continues. If the saga fails or is cancelled, its rollback takes over."""

    def stopping() -> bool:
        return ledger.failure is not None or workflow.cancellation_reason() is not None

    with suppress(asyncio.CancelledError):
        while step.wait is not None and step.compensation is Compensation.PENDING and not stopping():
            await step.wait.until_due(interrupted=stopping)
            await undo_step(ledger, step)


async def _find_result(step: Step) -> None:
    """Probe a call that was pending, and record its result if it has finished.

    This has to precede the undo, because the probe can't find the result once the call is undone.
    """
    unfinished = step.call.reference and step.outcome is Outcome.UNKNOWN and not (step.wait or step.check)
    if unfinished and step.tool.probe and not step.tool.undoes_without_result(step.call):
        await call_probe(step)
        step.wait = None
        if step.result is not None:
            step.outcome = Outcome.DONE


def _record_answer(step: Step, undone: UndoOutput) -> None:
    if undone.pending is not None:
        step.wait_for(undone.pending, undo=True)
        step.compensation, step.healing = Compensation.PENDING, None
    else:
        effective = undone.effective or (step.check is not None and step.check.was_undone)
        step.compensation, step.wait = Compensation.DONE if effective else Compensation.NOOP, None
        step.evidence = undone.evidence


def _complete(step: Step, completion: Completion) -> None:
    step.compensation, step.wait = Compensation.DONE, None
    if completion.failure:
        step.compensation, step.undo_error, step.failed_undo = Compensation.FAILED, completion.failure, workflow.now()


def _finish_attempt(ledger: Ledger, step: Step, actor: str) -> None:
    if (wait := step.wait) is not None:
        if step.compensation is Compensation.PENDING:
            if not wait.overdue:
                return
            step.compensation = Compensation.FAILED
            step.undo_error = f"{wait.pending.reference} was still pending at {as_time(wait.pending.deadline)}"
        # A late completion still settles it.
        wait.listening = True
    if step.leaves_no_effect:
        ledger.locks.release([step])
    if step.compensation is not Compensation.PENDING:
        step.healing = None
    if step.awaits_check and step.check is None:
        step.watched_since = workflow.now()
    if _found_nothing_new(step):
        return
    count_undo(step)
    if step.healing is None:
        ledger.journal.record_undo(step, actor)


def _found_nothing_new(step: Step) -> bool:
    """Whether a check has left a step as it was, and another follows. Such checks would only fill the audit log."""
    return step.check is not None and step.awaits_check and step.was_undone == step.check.was_undone


def _record_failure(step: Step, error: ActivityError, *, may_heal: bool) -> None:
    reason = error.cause or error
    if isinstance(reason, ActivityTimeout):
        reason = reason.cause or reason
    if step.healing is not None:
        may_heal = not step.healing.is_over
        step.healing.retry_after = reason.next_retry_delay if isinstance(reason, ApplicationError) else None
    refused = step.in_doubt or (isinstance(reason, ApplicationError) and reason.non_retryable)
    step.compensation = Compensation.PENDING if may_heal and not refused else Compensation.FAILED
    step.undo_error = truncated(str(reason))
    if isinstance(reason, ApplicationError) and reason.type == CONFLICT:
        step.conflict = Conflict.model_validate(reason.details[0])
        step.undo_error = truncated(reason.message)


async def _lock_again(ledger: Ledger, step: Step, within: timedelta) -> None:
    """Acquire the locks of this step and of the other pending undos of its execution.

    A recovery already holds these locks. A revocation may have to wait for them, for up to ``within``.
    """
    if step.call.locks:
        pending = [step, *(other for other in ledger.steps if other.compensation is Compensation.PENDING)]
        await ledger.locks.acquire((other for other in pending if other.call.execution == step.call.execution), within)


async def check_again(ledger: Ledger, step: Step, *, healing: bool = False) -> None:
    """Wait until a step's next check is due, then repeat its undo. The last one follows the end of its window."""
    step.begin_check(is_last=await step.until_next_check())
    await undo_step(ledger, step, healing=healing)


async def check_inline(ledger: Ledger, step: Step) -> None:
    """Run all checks of a step in a saga that continues. If that would take too long, the step stays unsettled."""
    while step.awaits_check and step.can_be_checked_inline:
        await check_again(ledger, step)


async def probe_pivot(ledger: Ledger, step: Step) -> None:
    """Probe an irreversible call whose outcome is unknown, and record the answer. All undos wait for that answer."""
    is_final = not step.is_watched or await step.until_next_check()
    if is_final:
        step.healing = step.healing or Healing(ledger.options.heal_for)
        await step.healing.next_attempt()
    probed = await call_probe(step)
    step.wait = None
    if is_final or probed.answer is ProbeAnswer.LANDED:
        _record_probe(ledger, step, probed)


def _record_probe(ledger: Ledger, step: Step, probed: ProbeOutput) -> None:
    may_retry = step.healing is not None and not step.healing.is_over
    if probed.answer is ProbeAnswer.NOT_LANDED:
        step.outcome, step.compensation = Outcome.REFUSED, Compensation.NONE
        ledger.locks.release([step])
    elif probed.answer is ProbeAnswer.LANDED:
        # It can't commit any more: its caller was answered that it failed.
        step.outcome, step.compensation = Outcome.DONE, Compensation.FAILED
    elif not (may_retry and (step.probe_unavailable or probed.too_early)):
        step.compensation = Compensation.FAILED
    if step.outcome is not Outcome.UNKNOWN:
        ledger.journal.record_outcome(step)


def waiting_undos(steps: Sequence[Step]) -> dict[Step, Step]:
    """Map each step whose undo is blocked to the step that has to be settled first.

    Undos run in reverse order: undoing a transfer's debit while its credit stays would create money. Independent undos,
    checks and steps in doubt neither wait nor block others. But while an irreversible step is unsettled, the saga
    may be past its pivot, so all undos wait for that step. See ``_late_update_of`` for the other exception.
    """
    unfinished = [step for step in steps if step.compensation in {Compensation.PENDING, Compensation.FAILED}]
    unfinished = [step for step in unfinished if not step.is_conceded]
    pivots = [step for step in unfinished if step.irreversible]
    ordered = [
        step
        for step in unfinished
        if not step.irreversible
        and (pivots or not (step.tool.execution.independent_undo or step.check or step.in_doubt))
    ] + pivots
    last = {step.call.execution: step for step in ordered}
    waiting = {
        step: last[step.call.execution]
        for step in ordered
        if step is not last[step.call.execution] and step.compensation is Compensation.PENDING
    }
    for step in unfinished:
        if step.compensation is Compensation.PENDING and (update := _late_update_of(step, steps)):
            waiting.setdefault(step, update)
    return waiting


def _late_update_of(step: Step, steps: Sequence[Step]) -> Step | None:
    """A later update that may still land on the object that a step's undo would restore or delete.

    Say step 1 has set a title from "a" to "b", and step 2, which has no answer, may still set it to "c". If step 1
    were undone now, a check that finds "c" would restore "b", and the saga would pass for compensated.
    """
    if step.snapshot is None or step.check is not None:
        return None
    for later in steps:
        # A creation has no lock that names its object.
        may_share_object = not step.tool.reads_first or bool({*step.call.locks} & {*later.call.locks})
        if later.no > step.no and later.tool.reads_first and later.is_watched and may_share_object:
            return later
    return None


def residuals_of(steps: Sequence[Step]) -> tuple[Residual, ...]:
    """Return a ``Residual`` for each step whose effect is not known to be gone."""
    waiting = waiting_undos(steps)
    return tuple(step.residual(waiting.get(step)) for step in steps if step.is_residual)


def rollback_state(steps: Sequence[Step], *, revoked: bool) -> SagaState:
    """Return the state of a saga that is undoing ``steps``.

    In a revoked saga, irreversible steps are expected to remain: they lead to ``PARTLY_COMPENSATED`` and need nobody.
    So does a conflict that an operator has conceded.
    """
    left = [step for step in steps if step.is_residual]
    unwanted = [step for step in left if not (step.is_conceded or (revoked and step.irreversible))]
    if unwanted:
        return SagaState.NEEDS_ATTENTION if any(step.needs_person for step in unwanted) else SagaState.COMPENSATING
    return SagaState.PARTLY_COMPENSATED if left else SagaState.COMPENSATED
