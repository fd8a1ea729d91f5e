"""The rules for a saga's residuals: which undos are due, which decisions are admitted, and what the saga's state is.

A step needs an operator if it may be in effect and no further undo is scheduled, as after a conflict. But if
its call may still be running, the saga first awaits that: its result may show what to undo. Nothing here waits or sends
anything: ``settle.py`` acts on the answers.
"""

from collections.abc import Sequence

from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo_order import residuals_of, rollback_state, waiting_undos
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.activity_inputs import UndoOutput
from countermand.saga.model.reports import LASTING, CompensationStatus, Residual, ResidualStatus, SagaState
from countermand.saga.model.types import CallOutcome, EffectKind

NEED_A_REASON = {ResidualAction.DONE_BY_HAND, ResidualAction.GIVE_UP, ResidualAction.ACCEPT}


class Residuals:
    """A view of all steps of a saga.

    Attributes:
        steps: In order. The list is shared with whoever runs their undos.
        final_state: The saga's state once no residual is left.
        is_revoked: Whether the saga had committed. Its irreversible steps are then expected to remain.
        running: The steps whose calls were cut off from the saga, and may still return.
    """

    def __init__(self, steps: list[SagaStep], final_state: SagaState, *, is_revoked: bool) -> None:
        self.steps = steps
        self.final_state = final_state
        self.is_revoked = is_revoked
        self.running: list[SagaStep] = []

    @property
    def held(self) -> list[SagaStep]:
        """The steps that may have an effect which the saga should not have."""
        return [step for step in self.steps if step.is_residual and not (self.is_revoked and step.irreversible)]

    @property
    def unresolved(self) -> list[SagaStep]:
        """The held steps that are not left as they are."""
        return [step for step in self.held if not (step.record.is_left_by_operator or step.stays_unclear)]

    @property
    def needing_operator(self) -> list[SagaStep]:
        """The unresolved steps that nothing but a decision will move on."""
        return [step for step in self.unresolved if step.needs_operator and not self._awaits_call(step)]

    def _awaits_call(self, step: SagaStep) -> bool:
        """Whether a step's undo has failed without the call's result, which may yet come."""
        return (
            step in self.running and step.record.compensation is CompensationStatus.FAILED and not step.undo.holds_saga
        )

    def unless_awaiting(self, state: SagaState) -> SagaState:
        """Correct the state of a rollback for the calls that may still be running.

        An undo that has failed for lack of a result needs no operator yet, while the call may still return that result.
        """
        only_awaits = any(map(self._awaits_call, self.unresolved)) and not self.needing_operator
        return SagaState.COMPENSATING if only_awaits else state

    def described(self) -> tuple[Residual, ...]:
        """The residuals as a report shows them."""
        awaited = {step.no for step in self.unresolved if self._awaits_call(step)}
        return tuple(_awaiting(each) if each.step_no in awaited else each for each in residuals_of(self.steps))

    @property
    def state(self) -> SagaState:
        """The saga's state, as its steps and the operators' decisions make it now."""
        state = self.unless_awaiting(rollback_state(self.steps, revoked=self.is_revoked))
        if self.held and not self.unresolved:
            # All that remains is left as it is. That takes nothing from a saga whose effects stay anyway.
            return self.final_state if self.final_state in LASTING else SagaState.PARTLY_COMPENSATED
        # A saga that keeps its calls leaves effects anyway, so an accepted conflict does not change its state.
        is_kept = state is SagaState.PARTLY_COMPENSATED and self.final_state is SagaState.KEPT
        return self.final_state if state is SagaState.COMPENSATED or is_kept else state

    def due(self) -> list[SagaStep]:
        """The steps whose undo, recheck or probe can begin now, the last step first."""
        waiting = waiting_undos(self.steps)
        ready = [step for step in self.unresolved if not step.needs_operator and step not in waiting]
        # After a reset, two steps may have one number. The number is the undo's activity id, so they take turns.
        return list(reversed({step.no: step for step in ready}.values()))

    def retried(self) -> list[SagaStep]:
        """The steps whose undo or probe is being retried, without the steps that only wait behind them."""
        waiting = waiting_undos(self.steps)
        return [step for step in self.held if step.is_retried and step not in waiting]

    def unlockable(self) -> list[SagaStep]:
        """The steps whose objects other sagas may change while a conflict waits for an operator, perhaps for days.

        Only the steps of tools that read their object can allow that. Their undos compare the values again, and so
        would notice another saga's change. So can the finished steps of a saga that stays whole, like a committed one.
        """
        waiting = waiting_undos(self.steps)
        unlocked: list[SagaStep] = []
        for step in self.held:
            # A step is stopped by its own conflict, or by that of the step which it waits for.
            blocker = waiting.get(step, step)
            stays_whole = blocker.undo.holds_saga and step.outcome is CallOutcome.DONE
            if stays_whole or (blocker.record.conflict is not None and step.tool.is_restorable):
                unlocked.append(step)
        return unlocked

    def is_intact(self) -> bool:
        """Whether the saga can commit: a step that can't be undone has stopped it, and it is known to be whole.

        Orphans alone don't show that, since nothing says which other calls their saga has made, or undone.
        """
        held = self.held
        is_known = any(not step.call.is_orphan for step in self.steps)
        is_any_doubled = any(step.call.is_extra_effect for step in held)
        is_any_given_up = any(step.record.is_given_up for step in held)
        if not is_known or is_any_doubled or is_any_given_up or any(map(self._was_rolled_back, self.steps)):
            return False
        if any(step.undo.holds_saga for step in held):
            # A tool objects only to the undo of an effect that it has found, even if the call got no response.
            return all(step.was_built_on or step.undo.holds_saga for step in self.unresolved)
        has_pivot = any(step.irreversible for step in held)
        return has_pivot and all(step.record.compensation is CompensationStatus.NONE for step in held)

    def _was_rolled_back(self, step: SagaStep) -> bool:
        """Whether the undo of a call that the saga has built on has begun, or is done.

        A healthy saga undoes other steps too: an optional call that has failed, an unused reservation, a second effect.
        """
        is_write = step.tool.effect is not EffectKind.READ and step.outcome is not CallOutcome.REFUSED
        if not is_write or step.is_reservation or step.call.is_extra_effect:
            return False
        if step.record.is_settled and self.final_state not in LASTING:
            # It was settled by a rollback that had ended before the saga was reopened.
            return True
        # An undo whose ``undoable`` has said no may have a number, but has changed nothing.
        has_begun = step.record.undo_no is not None and not step.undo.holds_saga
        return step.was_built_on and (has_begun or step.was_undone)

    def refusal_of(self, decision: ResidualDecision) -> str | None:
        """Why a decision is not admitted, with the alternatives; None if it is."""
        step = next((step for step in (*self.unresolved, *self.held) if step.no == decision.step_no), None)
        if step is None:
            held = ", ".join(str(step.no) for step in self.held)
            return f"step {decision.step_no} has no residual: choose one of these steps: {held}"
        if decision.choice in NEED_A_REASON and not decision.reason.strip():
            return f"--{decision.choice.replace('_', '-')} requires a --reason: it is recorded in the audit log"
        return self._why_not(decision.choice, step)

    def choices(self) -> dict[int, tuple[ResidualAction, ...]]:
        """What an operator may decide now, by the step's number."""
        return {
            step.no: tuple(choice for choice in ResidualAction if self._why_not(choice, step) is None)
            for step in reversed(self.unresolved)
        }

    def _why_not(self, choice: ResidualAction, step: SagaStep) -> str | None:
        match choice:
            case ResidualAction.ACCEPT if not self.is_intact():
                return (
                    "--accept needs a saga that has stopped at a step that can't be undone, with no step undone, "
                    "in doubt, doubled, given up or lost: use --retry, --done-by-hand or --give-up"
                )
            case ResidualAction.KEEP | ResidualAction.OVERWRITE:
                return _why_no_conflict(step, overwrites=choice is ResidualAction.OVERWRITE)
            case ResidualAction.RETRY:
                return _why_no_retry(step, self.steps)
            case _:
                return None

    def accept(self) -> None:
        """Count the saga as committed, with all its effects."""
        for step in self.held:
            step.undo.reset()
        for step in self.steps:
            step.undo.keep_effect()
        self.final_state = SagaState.COMMITTED

    def give_up(self, step: SagaStep) -> list[SagaStep]:
        """Leave a step's effect in place for good, and return the steps whose undos keep waiting for it.

        What stays may depend on those steps, as a credit does on its debit.
        """
        if not step.needs_operator:
            # Its retries or rechecks end here, so reports must not show them as under way.
            step.undo.give_up()
        step.undo.leave()
        for reservation in self.unresolved:
            if reservation.covers(step):
                # The money is spent, so there is nothing to release.
                reservation.undo.finish(UndoOutput(effective=False))
        return [other for other in waiting_undos(self.steps) if other.no < step.no or step.undo.holds_saga]

    def withdraw_objections(self, *, overrules: bool) -> list[SagaStep]:
        """Let the rollback continue: without any ``undoable``, or by asking all again. Returns those that objected."""
        objecting = [step for step in self.unresolved if step.undo.holds_saga]
        if overrules:
            for step in self.unresolved:
                step.undo.force()
        for step in objecting:
            step.undo.withdraw_objection()
        return objecting


def _awaiting(residual: Residual) -> Residual:
    message = f"{residual.tool} may still be running, and is undone when it returns"
    return residual.model_copy(update={"status": ResidualStatus.WAITING, "message": message})


def _why_no_conflict(step: SagaStep, *, overwrites: bool) -> str | None:
    if step.record.conflict is None:
        return f"step {step.no} has no conflict: use --retry, --done-by-hand or --give-up"
    # An undo overwrites only the values that the operator has seen, and it recognizes them by their fingerprint.
    if overwrites and not step.record.conflict.fingerprint:
        return f"{step.tool.name} can't overwrite this: use --keep, or take the change back and --retry"
    return None


def _why_no_retry(step: SagaStep, steps: Sequence[SagaStep]) -> str | None:
    blocker = waiting_undos(steps).get(step)
    if blocker and blocker.undo.holds_saga:
        return f"step {blocker.no} ({blocker.tool.name}) can no longer be undone: decide that first"
    # Without a result, the undo of a call's second effect could hit the one that has to remain.
    is_unidentified = step.call.is_extra_effect and step.outcome is CallOutcome.UNKNOWN
    if step.tool.undo is None or is_unidentified or step.in_doubt:
        return f"{step.tool.name} can't be undone: decide --done-by-hand or --give-up"
    return None
