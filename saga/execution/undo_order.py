"""Which undos have to wait for which, and what that leaves of a saga. Nothing here waits or sends anything."""

from collections.abc import Sequence

from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_residuals import residual_of
from countermand.saga.model.reports import CompensationStatus, Residual, SagaState
from countermand.saga.model.types import CallOutcome


def waiting_undos(steps: Sequence[SagaStep]) -> dict[SagaStep, SagaStep]:
    """Map each step whose undo is blocked to the step that blocks it.

    Undos run in reverse order: undoing a transfer's debit while its credit stays would create money. So if steps 1, 2
    and 3 are to be undone, the result is ``{1: 3, 2: 3}``. ``_in_strict_order`` says which steps this applies to, and
    ``_late_update_of`` and ``_unsettled_purchase_of`` add reasons to wait. A step whose ``undoable`` has objected
    blocks later steps too.
    """
    unfinished = [
        step
        for step in steps
        if (
            step.record.compensation in {CompensationStatus.PENDING, CompensationStatus.FAILED}
            or step.is_undo_unconfirmed
        )
        and not step.record.is_conflict_accepted
        and not step.record.is_settled
    ]
    ordered = _in_strict_order(unfinished)
    blockers = [step for step in unfinished if step.undo.holds_saga] or ordered
    # An undo that has failed can block others, but itself waits only for an operator.
    pending = [step for step in ordered if step.record.compensation is CompensationStatus.PENDING]
    waiting = {step: blockers[-1] for step in pending if step is not blockers[-1]}

    for step in unfinished:
        if step.record.compensation is CompensationStatus.PENDING and step not in waiting:
            blocker = _late_update_of(step, steps) or _unsettled_purchase_of(step, steps)
            if blocker is not None:
                waiting[step] = blocker
    return waiting


def _in_strict_order(unfinished: Sequence[SagaStep]) -> list[SagaStep]:
    """The unfinished steps that have to take turns, each listed before the steps that it waits for."""
    pivots = [step for step in unfinished if step.irreversible]
    reversible = [step for step in unfinished if not step.irreversible]
    if pivots:
        # While an irreversible call may have landed, the saga may be past its pivot, where no undo may run.
        return reversible + pivots
    return [step for step in reversible if not is_unordered(step)]


def is_unordered(step: SagaStep) -> bool:
    """Whether a step's undo neither waits for other undos nor blocks them.

    A tool can declare that. A recheck only repeats an undo that already ran in order, and a step in doubt may wait days
    for an operator.
    """
    may_be_passed = step.record.check is not None or step.in_doubt
    return step.tool.independent_undo or (may_be_passed and not step.is_undo_unconfirmed)


def _late_update_of(step: SagaStep, steps: Sequence[SagaStep]) -> SagaStep | None:
    """A later update that may still land or show on the object that a step's undo would restore or delete.

    Say step 1 has set a title from "a" to "b", and step 2, which is unanswered, may still set it to "c". If step 1
    were undone now, a recheck that finds "c" would restore "b", and the saga would pass for compensated.

    The same holds if step 2 succeeded, but no read shows a change yet. Its recheck could not tell a change that
    shows late from the work of step 1's undo.
    """
    # A recheck repeats an undo that already ran.
    if step.record.check is not None:
        return None
    for other in steps:
        if other.no <= step.no or other.record.is_settled:
            continue
        may_change = other.awaits_recheck or other.is_being_rechecked
        shares_a_lock = not set(step.call.locks).isdisjoint(other.call.locks)
        updates_same_object = step.tool.is_restorable and other.tool.is_restorable and shares_a_lock
        may_share_object = updates_same_object or step.no in other.call.holds_back
        shares_quantity = other.tool.probe_by == "quantity" and shares_a_lock
        # Only the amount shows whether that step has landed, so even an independent undo must leave it alone.
        is_undecided = other.outcome is CallOutcome.UNKNOWN and other.is_residual and not other.in_doubt
        if (may_share_object and may_change) or (shares_quantity and (may_change or is_undecided)):
            return other
    return None


def _unsettled_purchase_of(step: SagaStep, steps: Sequence[SagaStep]) -> SagaStep | None:
    """The purchase for which the release of a reservation has to wait, if any.

    A reservation counts a purchase against a daily limit. It must stay counted while that purchase may still land, or
    its undo may still succeed.
    """
    for purchase in filter(step.covers, steps):
        is_being_undone = purchase.record.compensation is not CompensationStatus.NONE and not purchase.leaves_no_effect
        is_left = purchase.in_doubt or purchase.record.is_conflict_accepted or purchase.stays_unclear
        if is_being_undone and not is_left:
            return purchase
    return None


def residuals_of(steps: Sequence[SagaStep]) -> tuple[Residual, ...]:
    """Return a ``Residual`` for each step whose effect is not known to be gone."""
    waiting = waiting_undos(steps)
    return tuple(residual_of(step, waiting.get(step)) for step in steps if step.is_residual)


def rollback_state(steps: Sequence[SagaStep], *, revoked: bool) -> SagaState:
    """Return the state of a saga that is undoing ``steps``.

    Three kinds of effects are expected to remain: the irreversible steps of a revoked saga, a conflict that an operator
    accepted, and one whose undo is unclear. They lead to ``PARTLY_COMPENSATED``, which needs no further decision.
    """

    def is_expected(step: SagaStep) -> bool:
        return step.record.is_conflict_accepted or step.stays_unclear or (revoked and step.irreversible)

    residuals = [step for step in steps if step.is_residual]
    if not residuals:
        return SagaState.COMPENSATED
    unwanted = [step for step in residuals if not is_expected(step)]
    if not unwanted:
        return SagaState.PARTLY_COMPENSATED
    if any(step.needs_operator for step in unwanted):
        return SagaState.NEEDS_ATTENTION
    return SagaState.COMPENSATING
