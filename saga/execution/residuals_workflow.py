"""Finishes a rollback after its caller got the report: retries undos, watches for late effects, awaits operators.

Say a saga charged a card and booked a hotel, and the hotel's provider is down during the rollback. The caller gets the
report ``compensating`` at once, and this workflow takes over both steps::

    the hotel's undo is retried for 24 hours, and the refund waits behind it
    the hotel's undo still fails      the saga needs attention, and operators are notified
    an operator cancels by phone      they decide ``done_by_hand``
    the refund runs                   the saga is compensated, and the workflow ends

An unanswered call may land after its undo, so this workflow also runs the rechecks (``step.py``). A step needs an
operator if it may be in effect and no further undo is scheduled, as after a conflict.
"""

import asyncio
from collections.abc import Sequence
from datetime import timedelta
from enum import StrEnum
from urllib.parse import quote

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.signatures import NOT_SIGNED, Signature, is_signed
from countermand.saga.execution.activity_scheduling import call_probe
from countermand.saga.execution.ledger import SagaLedger, record_saga_metrics
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo import (
    probe_pivot,
    recheck_undo,
    residuals_of,
    rollback_state,
    undo_step,
    waiting_undos,
)
from countermand.saga.history.steps import RecordedStep
from countermand.saga.history.temporal_queries import publish_state
from countermand.saga.model.reports import (
    CauseKind,
    CompensationStatus,
    Residual,
    ResidualStatus,
    RollbackCause,
    SagaReport,
    SagaState,
    can_go_forward,
)
from countermand.saga.model.serialization import canonical
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import (
    ID_PATTERN,
    CallOutcome,
    FrozenModel,
    ProbeAnswer,
    SagaOptions,
    StepContext,
    Text,
)
from countermand.saga.model.workflow_helpers import signal_workflow, uninterrupted, wait_until
from countermand.saga.notifications import Notification, notify, this_hour

REOPEN_SESSION = "reopen_session"
"""The activity that starts the workflow of an idle conversation again."""

SETTLED = "countermand.settled"
"""The signal that tells a saga's conversation how its rollback has ended."""

FINISHED = "countermand.finished"
"""The update by which an application reports that it has finished the run of a saga that stopped after its pivot."""

_OPERATOR_WAITS = timedelta(seconds=10)
"""How long the response to a decision waits for the undos that the decision has unblocked."""

SLOW_AFTER = timedelta(minutes=5)
"""A rollback that still retries an undo after this time is slow."""

SLOW = "countermand.slow"
"""The memo key that is set while a rollback is slow. A pending undo, or a mere watch, does not count."""

_WHY = {
    ResidualStatus.IN_DOUBT: "is in doubt",
    ResidualStatus.CONFLICT: "has a conflict",
    ResidualStatus.FAILED: "could not be undone",
}


class ResidualAction(StrEnum):
    """What an operator does about a residual.

    Attributes:
        RETRY: Run the undo again.
        KEEP: In a conflict, leave the other change in place, and continue the rollback.
        OVERWRITE: In a conflict, undo the call all the same, unless the values have changed again.
        DONE_BY_HAND: Vouch that the effect is gone; this requires a reason. It fails while the tool's probe finds it.
        GIVE_UP: Leave the effect in place; this requires a reason.
        ACCEPT: Count a saga as committed, with all its steps, if it has stopped because one of them is irreversible or
            can no longer be undone; this requires a reason.
    """

    RETRY = "retry"
    KEEP = "keep"
    OVERWRITE = "overwrite"
    DONE_BY_HAND = "done_by_hand"
    GIVE_UP = "give_up"
    ACCEPT = "accept"


class ResidualDecision(FrozenModel):
    """An operator's decision about one residual; pass it to ``decide``.

    Attributes:
        step_no: The residual's step.
        choice: What to do.
        by: The operator's account.
        reason: Required to vouch, to give up or to accept.
        despite_probe: Vouch also if the tool's probe still finds the effect, since it can't see an undo by hand.
        signature: Set by ``decide`` if it is given a signer.
    """

    step_no: int = Field(ge=1)
    choice: ResidualAction
    by: str = Field(pattern=ID_PATTERN)
    reason: str = Field(default="", max_length=1000)
    despite_probe: bool = Field(default=False, exclude_if=lambda despite: not despite)
    signature: Signature = ""

    def signed_content(self, saga_id: str) -> bytes:
        """Return the bytes to sign: all other fields, and the saga's id."""
        return canonical({**self.model_dump(mode="json", exclude={"signature"}), "saga": saga_id})


class ResidualDecisionResult(FrozenModel):
    """The result of an operator's decision.

    Attributes:
        decision: The decision.
        settled: False if the step needs another decision, as after a retry that failed.
        detail: What happened, for people.
    """

    decision: ResidualDecision
    settled: bool
    detail: Text


class ResidualsInput(FrozenModel):
    """The input of ``ResidualsWorkflow``: a saga's steps. Those that may still be in effect are its residuals."""

    saga_id: str
    cause: RollbackCause | None
    steps: tuple[RecordedStep, ...] = Field(min_length=1)
    final_state: SagaState | None = Field(
        default=None, description="The saga's state once all are resolved; by default that of a finished rollback."
    )
    left: tuple[Residual, ...] = Field(
        default=(), description="What the saga has left for good before these steps were reopened. It is only listed."
    )
    has_rolled_back_steps: bool = Field(
        default=False, description="Whether steps were undone or given up before the saga was reopened."
    )
    options: SagaOptions = SagaOptions()


class ResidualsReport(FrozenModel):
    """A saga's remaining residuals, and every decision so far."""

    saga: SagaReport
    decisions: tuple[ResidualDecisionResult, ...] = ()

    def has_given_up(self, call: StepContext) -> bool:
        """Whether an operator has given up a call, and it still remains."""
        given_up = {past.decision.step_no for past in self.decisions if past.decision.choice is ResidualAction.GIVE_UP}
        # A saga that had the same id before has other keys.
        return call.step_no in given_up and call.step_key in {residual.key for residual in self.saga.residuals}

    def result_if_resolved(self, decision: ResidualDecision) -> ResidualDecisionResult:
        """The result of a decision about a step that is already resolved: the decision that resolved it, if any."""
        for past in reversed(self.decisions):
            if past.settled and past.decision.step_no == decision.step_no:
                return past
        return ResidualDecisionResult(decision=decision, settled=True, detail="it was already undone")


@workflow.defn(name="ResidualsWorkflow")
class ResidualsWorkflow:
    """Holds a saga's residuals. Ends as ``final_state`` if all were resolved, ``committed`` if they were accepted."""

    @workflow.init
    def __init__(self, start: ResidualsInput) -> None:
        self._start = start
        self._steps = [SagaStep.of(step, served_tools()) for step in start.steps]
        self._ledger = SagaLedger(start.saga_id, self._steps, start.options, self._steps[0].call.principal)
        self._revoked = start.cause is not None and start.cause.kind is CauseKind.REVOKED
        if start.cause is not None and start.cause.kept:
            # The saga keeps its finished calls, so those are no residuals. A recorded step does not have that flag.
            for step in self._steps:
                if step.is_finished:
                    step.undo.keep_effect()

        # The steps that this workflow has to resolve. A revocation is expected to leave its irreversible steps.
        self._held = [step for step in self._steps if step.is_residual]
        if self._revoked:
            self._held = [step for step in self._held if not step.irreversible]
        # The running undo, recheck or probe of each step, by the step's number.
        self._undos: dict[int, asyncio.Task[None]] = {}
        # The steps that the audit log already lists as needing an operator.
        self._escalated: set[SagaStep] = set()

        # What operators have decided. No undo starts while a decision is being carried out.
        self._deciding = asyncio.Lock()
        self._decisions: list[ResidualDecisionResult] = []
        self._given_up: set[SagaStep] = set()
        self._accepted = False

        self._published = self._state()

    @workflow.run
    async def run(self, start: ResidualsInput) -> ResidualsReport:
        """Run until every residual is gone or given up; a cancel changes nothing."""
        publish_state(start.options, self._published, self._ledger.principal)
        alerting = asyncio.create_task(self._alert_if_slow())
        await uninterrupted(self._resolve_all())
        alerting.cancel()
        return self.report()

    async def _alert_if_slow(self) -> None:
        """Notify operators if an undo is still being retried after ``SLOW_AFTER``, and mark the workflow meanwhile."""
        while True:
            await workflow.wait_condition(lambda: bool(self._retried()))
            await workflow.sleep(SLOW_AFTER, summary="is the rollback slow?")
            if steps := self._retried():
                workflow.upsert_memo({SLOW: True})
                await alert_slow_rollback(self._start.saga_id, steps[-1])
                await workflow.wait_condition(lambda: not self._retried())
                workflow.upsert_memo({SLOW: None})

    def _retried(self) -> list[SagaStep]:
        """The steps whose undo or probe is being retried, without the steps that only wait behind them."""
        waiting = waiting_undos(self._steps)
        return [step for step in self._held if step.is_retried and step not in waiting]

    async def _resolve_all(self) -> None:
        """The main loop: start the undos that are due, alert operators where needed, and publish each new state."""
        while True:
            await workflow.wait_condition(self._has_work)
            for step in self._due():
                self._start_undo(step)

            if escalated := self._record_escalations():
                self._unlock_conflicts()
                await alert_needs_attention(self._start.saga_id, escalated)

            if self._state() is not self._published:
                await self._publish(self._state())
            elif self._ended():
                await self._ledger.close(self.report().saga)
                await self._ledger.locks.flush()
                # ``reopen`` may have added residuals meanwhile.
                if self._ended():
                    return

    def _has_work(self) -> bool:
        """Whether the main loop has something to do."""
        if self._due() or self._not_yet_escalated():
            return True
        return self._state() is not self._published or self._ended()

    def _unlock_conflicts(self) -> None:
        """Let other sagas change an object while its conflict waits for an operator, which may take days.

        Only the steps of tools that read their object can allow that. Their undos compare the values again, and so
        would notice another saga's change. So can the finished steps of a saga that stays whole, like a committed one.
        """
        waiting = waiting_undos(self._steps)
        unlocked: list[SagaStep] = []
        for step in self._held:
            # A step is stopped by its own conflict, or by that of the step which it waits for.
            blocker = waiting.get(step, step)
            stays_whole = blocker.undo.holds_saga and step.forward.outcome is CallOutcome.DONE
            if stays_whole or (blocker.undo.conflict is not None and step.tool.is_restorable):
                unlocked.append(step)
        self._ledger.locks.release(unlocked)

    def _due(self) -> list[SagaStep]:
        """Return the steps whose undo or recheck can begin now, the last step first."""
        if self._deciding.locked():
            return []
        waiting = waiting_undos(self._steps)
        ready = [step for step in self._unresolved() if not step.needs_operator and step not in waiting]
        # After a reset, two steps may have one number. The number is the undo's activity id, so they take turns.
        by_number = {step.no: step for step in ready}
        return [step for step in reversed(by_number.values()) if step.no not in self._undos]

    def _start_undo(self, step: SagaStep) -> None:
        """Start one attempt at whatever a step needs next. When that has ended, the main loop looks at it again."""
        if step.irreversible:
            # Such a step has no undo. It is due only while it is unknown whether its call has landed.
            attempt = probe_pivot(self._ledger, step)
        elif step.awaits_recheck:
            attempt = recheck_undo(self._ledger, step, in_background=True)
        else:
            attempt = undo_step(self._ledger, step, in_background=True)
        task = asyncio.create_task(attempt)
        self._undos[step.no] = task
        task.add_done_callback(lambda _: self._undos.pop(step.no))

    async def _stop_undo(self, step: SagaStep) -> None:
        """Cancel a step's attempt and wait for its end, so that it can't overlap with an operator's decision."""
        if step.no in self._undos:
            self._undos[step.no].cancel()
            await workflow.wait_condition(lambda: step.no not in self._undos)

    def _not_yet_escalated(self) -> list[SagaStep]:
        """The steps that need an operator, and have no audit entry for that yet."""
        return [step for step in self._held if step.needs_operator and step not in self._escalated]

    def _record_escalations(self) -> list[SagaStep]:
        """Add an audit entry for each step that newly needs an operator, and return those steps."""
        escalated = self._not_yet_escalated()
        for step in escalated:
            self._escalated.add(step)
            self._ledger.journal.record_residual(step, decision="left", by="executor", reason="")
        return escalated

    async def _publish(self, state: SagaState) -> None:
        """Announce a new state of the saga: to the metrics, in the search attributes, and to its conversation."""
        if self._published is SagaState.COMPENSATING:
            # The saga's own workflow could not count this outcome, since the rollback was still under way.
            record_saga_metrics(state, workflow.info().workflow_start_time)
        self._published = state
        publish_state(self._start.options, state, self._ledger.principal)

        is_end_of_rollback = state not in {SagaState.COMPENSATING, SagaState.COMMITTED}
        if is_end_of_rollback:
            await tell_session(self._steps[0].call.session, self.report().saga)

    @workflow.update(name="countermand.decide")
    async def decide(self, decision: ResidualDecision) -> ResidualDecisionResult:
        """Carry out an operator's decision. For a step that is resolved already, return how it was resolved."""
        async with self._deciding:
            step = next((step for step in self._unresolved() if step.no == decision.step_no), None)
            if step is None:
                return self.report().result_if_resolved(decision)
            await self._stop_undo(step)
            if step.leaves_no_effect:
                # The undo that was running has succeeded before the cancel reached it.
                return self.report().result_if_resolved(decision)
            decided = await self._decide(decision, step)

        if decided.settled:
            # The operator sees the undos that waited for this step, if they are quick.
            await wait_until(lambda: not self._undos and not self._due(), within=_OPERATOR_WAITS)
        return decided

    async def _decide(self, decision: ResidualDecision, step: SagaStep) -> ResidualDecisionResult:
        """Audit a decision about a step whose undo is not running, carry it out, and keep its result for the report."""
        actor = f"operator:{decision.by}"
        # The escalation must precede the operator's decision in the audit log.
        self._record_escalations()
        self._ledger.journal.record_residual(step, decision=decision.choice, by=actor, reason=decision.reason)
        held_saga = step.undo.holds_saga
        detail = await self._carry_out(decision, step, actor)

        is_resolved = step not in self._unresolved()
        if is_resolved:
            # The step may still have waited for its provider to finish an undo.
            step.stop_polling()
            self._ledger.locks.release([step])
        self._unlock_conflicts()

        # A step that only awaits a recheck is unresolved, but needs no further decision.
        needs_no_decision = is_resolved or not step.may_be_in_effect or (held_saga and not step.needs_operator)
        decided = ResidualDecisionResult(decision=decision, settled=needs_no_decision, detail=detail)
        self._decisions.append(decided)
        return decided

    async def _carry_out(self, decision: ResidualDecision, step: SagaStep, actor: str) -> str:
        """Do what an operator has chosen, and return a message for them that says what happened."""
        match decision.choice:
            case ResidualAction.RETRY | ResidualAction.OVERWRITE:
                return await self._undo_again(step, actor, overwrites=decision.choice is ResidualAction.OVERWRITE)
            case ResidualAction.KEEP:
                step.undo.accept_conflict()
                return "kept: the other change stands"
            case ResidualAction.DONE_BY_HAND:
                return await _record_manual_undo(step, decision)
            case ResidualAction.GIVE_UP:
                return self._give_up(step)
            case ResidualAction.ACCEPT:
                # The validator has checked this too, but another decision may have been carried out since.
                if not self._is_intact():
                    return "not accepted: one of its steps is being undone"
                self._accept()
                return "accepted: the saga is committed"

    async def _undo_again(self, step: SagaStep, actor: str, *, overwrites: bool) -> str:
        """Run a step's undo for an operator who waits, and return a message that says how it ended."""
        if step.undo.holds_saga:
            self._withdraw_objections(step, overrules=overwrites)
            if step in waiting_undos(self._steps):
                return "the rollback continues" if overwrites else "the rollback continues if the tool agrees now"

        # Otherwise the step was undone already, and only awaits a recheck.
        if step.may_be_in_effect:
            await undo_step(self._ledger, step, actor=actor, overwrites=overwrites)

        if step.undo.status is CompensationStatus.PENDING:
            # If the retries fail too, the step is escalated again, with a new entry and alert.
            self._escalated.discard(step)
            if step.polling:
                return str(step.polling.pending)
            return f"the undo failed again, and is retried in the background: {step.undo.error}"
        if step.may_be_in_effect:
            return f"the undo failed again: {step.undo.error}"
        return "undone" if step.leaves_no_effect else "undone; it will be checked again"

    def _withdraw_objections(self, step: SagaStep, *, overrules: bool) -> None:
        """Let the rollback of a step's saga continue: without any ``undoable``, or by asking all of them again."""
        for other in self._unresolved():
            if other.call.execution != step.call.execution:
                continue
            if overrules:
                other.undo.force()
            if other.undo.holds_saga:
                other.undo.withdraw_objection()
                self._escalated.discard(other)

    def _give_up(self, step: SagaStep) -> str:
        """Leave a step's effect in place for good, and return a message that names the steps which it blocks."""
        self._given_up.add(step)
        # The operator knows of this step, so it needs no alert.
        self._escalated.add(step)
        if not step.needs_operator:
            # Its retries or rechecks end here, so reports must not show them as under way.
            step.undo.give_up()
        for reservation in self._unresolved():
            if reservation.covers(step):
                # The money is spent, so there is nothing to release.
                reservation.undo.succeed(effective=False, evidence="returned")

        # The earlier undos keep waiting: what stays may depend on their steps, as a credit does on its debit.
        blocked = [str(other.no) for other in waiting_undos(self._steps) if other.no < step.no or step.undo.holds_saga]
        message = "given up: it remains in effect"
        if blocked:
            message += f"; these steps are not undone until you decide them too: {', '.join(blocked)}"
        return message

    @workflow.update(name=FINISHED)
    async def finished(self, by_saga: str) -> SagaReport:
        """Commit a saga that stopped after its pivot, if it is intact, because ``by_saga`` has finished its run."""
        async with self._deciding:
            # Only the calls of a graph's run have request ids. Any other saga has no run that another could finish.
            # The steps that reserve a daily limit never have such an id.
            is_run_of_graph = any(step.call.request for step in self._held)
            # Unlike an operator who accepts the saga, a run must not commit it with a call in doubt, or after a
            # termination or a restore. ``can_go_forward`` rules those out.
            if is_run_of_graph and self._is_intact() and can_go_forward(self.report().saga):
                self._record_escalations()
                for step in self._held:
                    self._ledger.journal.record_residual(
                        step, decision=ResidualAction.ACCEPT, by="executor", reason=by_saga
                    )
                self._accept()
        # The reply waits until the main loop has put the new state into the search attributes.
        await workflow.wait_condition(lambda: self._published is self._state())
        return self.report().saga

    def _is_intact(self) -> bool:
        """Whether a step that can't be undone has stopped the saga, and no other was undone. It can then commit."""
        # This looks at all steps, because one that was undone before the handover is not held.
        if self._start.has_rolled_back_steps or any(map(_has_rollback_reached, self._steps)):
            return False
        is_any_doubled = any(step.call.is_extra_effect and step.is_residual for step in self._held)
        is_any_given_up = any(step in self._given_up for step in self._held)
        if self._revoked or is_any_doubled or is_any_given_up:
            return False

        if any(step.undo.holds_saga for step in self._held):
            return all(step.forward.outcome is CallOutcome.DONE for step in self._unresolved())
        calls = [step for step in self._held if not step.call.is_extra_effect]
        return self._ledger.pivoted and all(step.undo.status is CompensationStatus.NONE for step in calls)

    def _accept(self) -> None:
        """Count the saga as committed. Its steps are then no residuals, and need no locks."""
        self._accepted = True
        for step in self._held:
            step.undo.reset()
        self._ledger.locks.release(self._held)

    @workflow.signal(name="countermand.reopen")
    def reopen(self, steps: tuple[RecordedStep, ...]) -> None:
        """Take over steps that another party has found to be residuals; they replace what was known of them.

        The sender may be a run of the saga after a reset, a recovery, a reconciliation with the provider's own list of
        effects, or a worker whose attempt has returned after it was given up.
        """
        # An operator who has accepted the saga did not know of these steps.
        self._accepted = False
        for recorded in steps:
            self._take_over(SagaStep.of(recorded, served_tools()))
        self._steps.sort(key=lambda step: step.no)

    def _take_over(self, step: SagaStep) -> None:
        """Add a step, in place of an older version of it, unless this workflow has made more progress on that one.

        The sender may have read the step from the saga's history, and know nothing of the undos and rechecks here. Only
        if the known version is resolved does the new one always count, as when a late effect was found afterwards.
        """
        known = self._known_version_of(step)
        if known is not None:
            says_nothing_of_undo = step.undo.status is CompensationStatus.NONE
            # Say recheck 2 refunded a late charge with a new key. Later rechecks reuse that key, so that they can't
            # refund twice. The sender's version would restart at recheck 1, with another key.
            would_restart_watch = step.awaits_recheck and known.undo.recheck is not None
            if known in self._unresolved() and (says_nothing_of_undo or would_restart_watch):
                return
            if known.no in self._undos:
                self._undos[known.no].cancel()
            self._steps.remove(known)

        self._steps.append(step)
        self._held = [other for other in self._held if other is not known]
        if not step.leaves_no_effect:
            self._held.append(step)

    def _known_version_of(self, step: SagaStep) -> SagaStep | None:
        """The step of the same call, if any. After a reset, two calls of different tools may have one key."""
        for known in self._steps:
            if known.call.step_id == step.call.step_id and known.tool.name == step.tool.name:
                return known
        return None

    @decide.validator
    def _check(self, decision: ResidualDecision) -> None:
        """Reject a decision that is not signed, or does not fit its step. It then leaves no event in the history."""
        saga_id = self._start.saga_id
        if not is_signed(decision.signed_content(saga_id), decision.signature, self._start.options.approver):
            raise ApplicationError(f"{saga_id}: {NOT_SIGNED} 'countermand saga resolve'")

        step = next((step for step in self._held if step.no == decision.step_no), None)
        if step is None:
            held = ", ".join(str(step.no) for step in self._held)
            raise ApplicationError(f"step {decision.step_no} has no residual: choose one of these steps: {held}")

        needs_reason = decision.choice in {ResidualAction.DONE_BY_HAND, ResidualAction.GIVE_UP, ResidualAction.ACCEPT}
        if needs_reason and not decision.reason.strip():
            option = decision.choice.replace("_", "-")
            raise ApplicationError(f"--{option} requires a --reason: it is recorded in the audit log")
        self._check_choice(decision.choice, step)

    def _check_choice(self, choice: ResidualAction, step: SagaStep) -> None:
        """Raise ``ApplicationError``, which names the alternatives, if a choice is not possible for a step."""
        if choice is ResidualAction.ACCEPT and not self._is_intact():
            raise ApplicationError(
                "--accept needs a saga that has stopped at a step that can't be undone, with no step undone, "
                "in doubt, doubled, given up or revoked: use --retry, --done-by-hand or --give-up"
            )
        if choice in {ResidualAction.KEEP, ResidualAction.OVERWRITE} and step.undo.conflict is None:
            raise ApplicationError(f"step {step.no} has no conflict: use --retry, --done-by-hand or --give-up")
        # An undo overwrites only the values that the operator has seen, and it recognizes them by their fingerprint.
        can_overwrite = step.undo.conflict is not None and bool(step.undo.conflict.fingerprint)
        if choice is ResidualAction.OVERWRITE and not can_overwrite:
            raise ApplicationError(
                f"{step.tool.name} can't overwrite this: use --keep, or take the change back and --retry"
            )
        blocker = waiting_undos(self._steps).get(step)
        if choice is ResidualAction.RETRY and blocker and blocker.undo.holds_saga:
            raise ApplicationError(
                f"step {blocker.no} ({blocker.tool.name}) can no longer be undone: decide that first"
            )
        # Without a result, the undo of a call's second effect could hit the one that has to remain.
        is_unidentified = step.call.is_extra_effect and step.forward.outcome is CallOutcome.UNKNOWN
        if choice is ResidualAction.RETRY and (step.tool.undo is None or is_unidentified):
            raise ApplicationError(f"{step.tool.name} can't be undone: decide --done-by-hand or --give-up")

    @workflow.query(name="countermand.report")
    def report(self) -> ResidualsReport:
        """The remaining residuals, and the decisions so far."""
        cause = None if self._accepted else self._start.cause
        saga = SagaReport(
            id=self._start.saga_id,
            state=self._state(),
            cause=cause,
            cancelled=cause is not None and cause.kind is CauseKind.CANCELLED,
            steps=tuple(step.report() for step in self._steps),
            residuals=() if self._accepted else self._residuals(),
            pending=self._ledger.pending,
            lock_waits=self._ledger.locks.waits,
        )
        return ResidualsReport(saga=saga, decisions=tuple(self._decisions))

    def _residuals(self) -> tuple[Residual, ...]:
        """All that the saga has left. A step that was reopened replaces its earlier residual."""
        # After a reset, calls of two tools may have one number.
        own = {(step.no, step.tool.name) for step in self._steps}
        earlier = [residual for residual in self._start.left if (residual.step_no, residual.tool) not in own]
        return (*earlier, *residuals_of(self._steps))

    def _state(self) -> SagaState:
        """The saga's state, as its steps and the operators' decisions make it now."""
        if self._accepted:
            return SagaState.COMMITTED
        state = rollback_state(self._steps, revoked=self._revoked)
        final_state = self._start.final_state or self._ledger.state_once_undone
        if state is SagaState.COMPENSATED:
            return final_state
        if state is SagaState.PARTLY_COMPENSATED and final_state is SagaState.KEPT:
            # A saga that keeps its calls leaves effects anyway, so an accepted conflict does not change its state.
            return final_state
        return state

    def _unresolved(self) -> list[SagaStep]:
        """The held steps that may still have an effect, unless an operator has decided to leave it."""
        if self._accepted:
            return []
        undecided = [step for step in self._held if not step.undo.is_conflict_accepted and step not in self._given_up]
        return [step for step in undecided if not step.leaves_no_effect]

    def _ended(self) -> bool:
        """Whether the workflow can complete: no step is unresolved, and no undo or update is running."""
        return not self._unresolved() and not self._undos and workflow.all_handlers_finished()


def _has_rollback_reached(step: SagaStep) -> bool:
    """Whether the undo of a call that the saga has built on has begun, or is done.

    A healthy saga undoes other steps too: an optional call that has failed, an unused reservation, a second effect.
    """
    if step.forward.outcome is not CallOutcome.DONE or step.is_reservation or step.call.is_extra_effect:
        return False
    # An undo whose ``undoable`` has said no may have a number, but has changed nothing.
    has_begun = step.undo.no is not None and not step.undo.holds_saga
    return has_begun or step.was_undone


async def _record_manual_undo(step: SagaStep, decision: ResidualDecision) -> str:
    """Record a manual undo, unless the probe still finds the effect. Returns a message for the operator."""
    answer = ProbeAnswer.UNKNOWN
    # In a conflict, a probe can't tell the call's effect from what a person has left.
    if step.tool.probe is not None and step.undo.conflict is None and not decision.despite_probe:
        answer = (await call_probe(step)).answer
    if answer in {ProbeAnswer.LANDED, ProbeAnswer.INCOMPLETE}:
        return (
            f"not recorded: the probe of {step.tool.name} still finds the effect. If it can't see an undo by hand, "
            "run 'countermand saga resolve' with --despite-probe"
        )

    is_confirmed = answer is ProbeAnswer.NOT_LANDED
    step.undo.resolve_manually(decision.by, is_verified=is_confirmed)
    # The operator's confirmation also covers a late request, so no watch follows.
    step.forward.rule_out_late_request()
    return "done by hand, and its probe agrees" if is_confirmed else "done by hand"


# The notifications about a rollback that does not finish.


async def alert_needs_attention(saga_id: str, steps: Sequence[SagaStep]) -> None:
    """Notify operators that these steps need a decision."""
    problems: list[str] = []
    for step in steps:
        why = _WHY.get(step.residual().status, "is in effect")
        problems.append(f"step {step.no} ({step.tool.name}) {why}")
    notification = Notification(
        kind="needs_attention",
        title=f"Saga {saga_id} needs attention",
        body=f"{'; '.join(problems)}. See: countermand saga show {saga_id}",
        page=f"/sagas/{quote(saga_id)}",
    )
    # A saga may need attention several times, and each time is notified.
    await notify(notification, once_per=f"{saga_id}/{workflow.uuid4()}")


async def alert_slow_rollback(saga_id: str, step: SagaStep) -> None:
    """Notify operators that a step's undo or probe is still being retried, at most once per tool and hour."""
    retried = "probe" if step.irreversible else "undo"
    notification = Notification(
        kind="slow_rollback",
        title=f"Rollbacks wait for {step.tool.undo_name or step.tool.name}",
        body=(
            f"The {retried} of step {step.no} of saga {saga_id} is still being retried. "
            "See all such sagas: countermand saga list --state compensating"
        ),
    )
    await notify(notification, once_per=f"{step.tool.name}/{this_hour()}")


async def tell_session(session: str | None, report: SagaReport) -> None:
    """From a workflow, tell a saga's conversation how the saga has ended, unless that conversation is over for good."""
    if session is None or await signal_workflow(session, SETTLED, report):
        return
    await workflow.execute_activity(REOPEN_SESSION, session, start_to_close_timeout=timedelta(seconds=10))
    await signal_workflow(session, SETTLED, report)
