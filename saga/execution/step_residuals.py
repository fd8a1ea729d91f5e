"""Says, for a report, why a step's effect is not known to be gone.

A message may quote an error after its first colon, or an answer after ``BEFORE_ANSWER``. ``Residual.for_customer`` cuts
these off.
"""

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.errors import JUDGE_THE_UNDO
from countermand.saga.model.exception_formatting import as_one_line, as_time, for_developer
from countermand.saga.model.reports import BEFORE_ANSWER, CompensationStatus, Residual, ResidualStatus
from countermand.saga.model.types import CallOutcome


def residual_of(step: SagaStep, waits_for: SagaStep | None = None) -> Residual:
    """Describe the step's remaining effect as a ``Residual``. ``waits_for`` is the step that blocks its undo."""
    if step.is_watched:
        return _watching(step)
    if step.stays_unclear:
        return _unclear(step)
    is_being_undone = step.record.compensation is CompensationStatus.PENDING
    # A conflict is out of date once an operator has had the undo run again, or has removed the effect by hand.
    if step.record.conflict is not None and not is_being_undone and not step.leaves_no_effect:
        return _in_conflict(step)
    return _not_undone(step, waits_for)


def _not_undone(step: SagaStep, waits_for: SagaStep | None) -> Residual:
    """The residual of a step that is neither watched nor in conflict. The first situation that applies is shown."""
    name = step.tool.name
    undo = step.tool.undo_name
    error = as_one_line(step.record.message)
    answer = f"{BEFORE_ANSWER}{step.record.answer!r}" if step.has_doubtful_answer else ""
    is_being_undone = step.record.compensation is CompensationStatus.PENDING
    if step.in_doubt:
        status = ResidualStatus.IN_DOUBT
        message = f"{name} is in doubt: it may have had its effect, and no key or probe can tell{answer}"
    elif is_being_undone and step.irreversible:
        status = ResidualStatus.RETRYING
        message = f"{name} may have had its effect, and is probed again"
    elif is_being_undone and step.polling is not None:
        status = ResidualStatus.PENDING
        message = str(step.polling.pending)
    elif step.awaits_recheck or step.is_being_rechecked:
        status = ResidualStatus.SECOND_CHECK
        message = f"{name} will be checked again, because its effect was not found yet"
    elif waits_for is not None and waits_for.undo.holds_saga:
        status = ResidualStatus.WAITING
        progress = "was not run" if step.record.undo_no is None else "may have had its effect, and is not retried"
        message = f"{undo} {progress}, because step {waits_for.no} ({waits_for.tool.name}) stays in effect"
    elif waits_for is not None:
        status = ResidualStatus.WAITING
        until = "is known to have no effect" if waits_for.irreversible else "is undone"
        message = f"{undo} waits until step {waits_for.no} ({waits_for.tool.name}) {until}"
    elif is_being_undone:
        status = ResidualStatus.RETRYING
        message = f"{undo} is being retried: {error}" if error else f"{undo} is under way"
    elif error and not step.irreversible:
        status = ResidualStatus.FAILED
        message = f"{undo} failed: {error}"
    elif step.outcome is CallOutcome.UNKNOWN:
        status = ResidualStatus.IN_DOUBT
        message = f"{name} may have had its effect"
    else:
        status = ResidualStatus.IN_EFFECT
        message = f"{name} had its effect"
    return Residual(step_no=step.no, key=step.call.step_key, tool=name, message=message, status=status)


def _unclear(step: SagaStep) -> Residual:
    """The residual of a step whose undo has answered in words that nothing has judged."""
    name = step.tool.name
    message = f"{name} may still be in effect: its undo returned {as_one_line(step.record.unclear_answer)!r}"
    return Residual(
        step_no=step.no,
        key=step.call.step_key,
        tool=name,
        message=for_developer(message, JUDGE_THE_UNDO),
        status=ResidualStatus.UNCLEAR,
    )


def _in_conflict(step: SagaStep) -> Residual:
    """The residual of a step whose undo has stopped, because it would overwrite another party's change."""
    if step.record.is_conflict_accepted:
        status = ResidualStatus.IN_EFFECT
        what = "gave way to a later change"
    elif step.outcome is CallOutcome.UNKNOWN:
        status = ResidualStatus.IN_DOUBT
        what = "is in doubt"
    else:
        status = ResidualStatus.CONFLICT
        what = "stays in effect" if step.undo.holds_saga else "is in conflict with a later change"
    return Residual(
        step_no=step.no,
        key=step.call.step_key,
        tool=step.tool.name,
        message=f"{step.tool.name} {what}: {as_one_line(step.record.message)}",
        status=status,
        conflict=step.record.conflict,
    )


def _watching(step: SagaStep) -> Residual:
    """The residual of a step that has no known effect, but whose request may still arrive."""
    ends = step.record.watched_since + step.window if step.record.watched_since else None
    until = f" until {as_time(ends)}" if ends else ""
    has_finished_a_recheck = step.record.check is not None and (step.record.check.no > 1 or not step.is_being_rechecked)
    return Residual(
        step_no=step.no,
        key=step.call.step_key,
        tool=step.tool.name,
        message=f"{step.tool.name} got no answer, so we are still watching for a late request{until}",
        status=ResidualStatus.WATCHING,
        watched_until=ends,
        # An irreversible call was probed before its watch began.
        checked=has_finished_a_recheck or step.irreversible,
    )
