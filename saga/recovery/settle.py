"""``SettleSaga`` writes a saga's ledger once the saga's own workflow has closed. Everybody else only sends to it.

Say a saga charged a card and booked a hotel, and the hotel's provider is down during the rollback. The caller gets the
report ``compensating`` at once, and this workflow takes over::

    the hotel's undo is retried for 24 hours, and the refund waits behind it
    the hotel's undo still fails      the saga needs attention, and operators are notified
    an operator cancels by phone      they decide ``done_by_hand``
    the refund runs                   the saga is compensated, and the workflow ends

For a saga that was terminated or is revoked, it first does the rollback that the saga's own workflow would have done.
It seals the ledger after each change, so the record and the audit log never wait for the saga's end.
"""

import asyncio
from datetime import timedelta
from typing import override

from temporalio import workflow
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory

from countermand.saga.audit.signatures import NOT_SIGNED, is_signed
from countermand.saga.execution.activity_scheduling import call_probe
from countermand.saga.execution.completions import CompletionHandler
from countermand.saga.execution.forward_recovery import ForwardRecovery
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.metrics import record_saga_metrics
from countermand.saga.execution.resets import reset_since
from countermand.saga.execution.rollback import roll_back, undo_all_steps
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo import probe_pivot, recheck_undo, undo_step
from countermand.saga.execution.undo_order import waiting_undos
from countermand.saga.history.extract import DECIDE, REOPEN
from countermand.saga.history.load import RESIDUALS_REPORT
from countermand.saga.history.runs import APPLICATION_SAGA
from countermand.saga.history.segments import SAGA_RESET
from countermand.saga.history.temporal_queries import SAGA_STATE, initial_state
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision, ResidualDecisionResult, ResidualsReport
from countermand.saga.ledger.fold import is_news
from countermand.saga.ledger.handover import HandBack, Handover, RecoveryTrigger, RevocationTrigger, is_caused_by
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.default_timeouts import REOPEN_LATER, RETRY_ACTIVITY, RetryActivityInput
from countermand.saga.model.ids import LATE, SETTLE_TYPE, SegmentId, saga_id_of
from countermand.saga.model.reports import (
    UNFINISHED,
    CauseKind,
    CompensationStatus,
    SagaReport,
    SagaState,
    can_go_forward,
)
from countermand.saga.model.toolset import served_tools
from countermand.saga.model.types import CallOutcome, ProbeAnswer
from countermand.saga.model.workflow_helpers import uninterrupted, wait_until
from countermand.saga.recovery.alerts import SLOW, SLOW_AFTER, alert_needs_attention, alert_slow_rollback, tell_session
from countermand.saga.recovery.residuals import Residuals

HAND_BACK = "countermand.hand_back"
"""The update by which an application resumes the run of a saga that has stopped after its pivot."""

FIRST_ROUND = "countermand.first_round"
"""The update that waits until the undos which could run at once have run."""

UNSIGNED = "Unsigned"
"""The error of a decision that lacks the signature which its saga requires."""

_ABANDON = workflow.HandlerUnfinishedPolicy.ABANDON
"""Only a run that a reset has made void ends before its handlers."""

_OPERATOR_WAITS = timedelta(seconds=10)
"""How long the response to a decision waits for the undos that the decision has unblocked."""


class _NotCarriedOut(Exception):
    """A decision has changed nothing, so its step needs another one. The message says why."""


class _SettlingSaga(LiveSaga):
    """The saga of a later segment. Its rollback does not end while it awaits a call."""

    def __init__(self, start: Handover, steps: list[SagaStep]) -> None:
        super().__init__(start.saga_id, steps, start.options, start.owner)
        self.started = start.started or self.started
        if start.cause is not None:
            self.fail(start.cause)
        self.residuals = Residuals(steps, start.final_state or self.state_once_undone, is_revoked=start.is_revoked)

    @override
    def enter(self, state: SagaState) -> None:
        super().enter(self.residuals.unless_awaiting(state))


@workflow.defn(name=SETTLE_TYPE)
class SettleSaga:
    """One segment of a saga's ledger. It ends when every residual is gone, or an operator has decided to leave it."""

    @workflow.init
    def __init__(self, start: Handover) -> None:
        self._start = start
        self._steps = [SagaStep.of(step, served_tools()) for step in start.steps]
        self._saga = _SettlingSaga(start, self._steps)
        self._residuals = self._saga.residuals
        CompletionHandler(self._saga).register()

        self._first_report: SagaReport | None = None
        self._is_sealed = True
        self._has_handed_back = False
        # From the moment at which the saga is handed back, reopened steps are only collected, and passed on.
        self._is_handing_back = start.hand_back is not None
        self._to_pass_on: list[RecordedStep] = []
        self._sealing = asyncio.Lock()
        # The running undo, recheck or probe of each step, by the step's number.
        self._undos: dict[int, asyncio.Task[None]] = {}
        # The steps that the audit log already lists as needing an operator.
        self._escalated: set[SagaStep] = set()
        # No undo starts while a decision is being carried out.
        self._deciding = asyncio.Lock()
        self._decisions: list[ResidualDecisionResult] = []

    @workflow.run
    async def run(self, _start: Handover) -> ResidualsReport:
        """Settle the saga; a cancel changes nothing.

        Raises:
            ApplicationError: This workflow was reset, or the saga's own workflow was reset before anything was undone.
        """
        await uninterrupted(self._settle())
        return self.report()

    async def _settle(self) -> None:
        if self._start.hand_back:
            await self._hand_back(self._start.hand_back)
            return
        if self._start.why is None:
            self._saga.publish(self._residuals.state)
        else:
            await self._begin_rollback(self._start.why)
        self._first_report = self._saga_report()
        alerting = asyncio.create_task(self._alert_if_slow())
        awaiting = asyncio.create_task(self._await_running_calls())
        await self._resolve_all()
        alerting.cancel()
        awaiting.cancel()

    async def _begin_rollback(self, why: RecoveryTrigger | RevocationTrigger) -> None:
        """Undo what can be undone at once, under the same idempotency keys as the saga itself would have."""
        journal = self._saga.journal
        if isinstance(why, RecoveryTrigger):
            await self._check_saga_was_not_reset(why)
            journal.record_recovery(why.closed_as, why.found)
            journal.record_recovered_steps(self._steps)
            await self._resend_calls_in_doubt()
            self._residuals.running = list(filter(_may_return_what_to_undo, self._steps))
            await roll_back(self._saga, keeps_calls=lambda: False)
        else:
            self._record_revocation(why)
            await undo_all_steps(self._saga)
        self._check_not_reset()
        self._saga.release_finished()
        for step in self._steps:
            journal.record_outcome(step)
        await self._seal()

        # A conversation knows of the revocations that its own turns have requested. ``by`` then begins with its name.
        if isinstance(why, RevocationTrigger) and not why.by.startswith(f"{self._session}/"):
            await tell_session(self._session, self._saga_report())

    async def _resend_calls_in_doubt(self) -> None:
        """Resend each keyed call that was cut off without a result.

        Such a call needs no operator: its provider answers a resend with the result that its undo needs.
        """
        for step, recorded in zip(self._steps, self._start.steps, strict=True):
            # Without its arguments, a call can't be resent.
            if step.in_doubt and recorded.started and recorded.left_out is None:
                await ForwardRecovery(self._saga, step).take_over(recorded.started)

    async def _await_running_calls(self) -> None:
        """Sleep for the longest timeout of the calls that may still be running.

        Terminating a workflow does not stop its activities. A call that returns meanwhile reopens its step, so that its
        effect is undone too (``late_results.py``).
        """
        if running := self._residuals.running:
            await workflow.sleep(max(step.tool.timeout for step in running), summary="calls may still be running")
            running.clear()

    def _record_revocation(self, why: RevocationTrigger) -> None:
        """Record in the audit log who revokes the saga. A job may have two people: its requester, and its confirmer."""
        journal = self._saga.journal
        if why.job is None:
            journal.record_revocation(why.actor, self._start.reason)
            return
        for person in dict.fromkeys([why.job.requester, why.actor]):
            journal.record_revocation(person, self._start.reason, job=why.job.id, selection=why.job.selection)

    async def _check_saga_was_not_reset(self, why: RecoveryTrigger) -> None:
        """Check that the saga's own workflow was not reset since it was read for this segment.

        The run that a reset has created may have committed the saga, so the steps that were handed over would be out of
        date.
        """
        segment = SegmentId.parse(workflow.info().workflow_id)
        if segment and why.run_id and await reset_since(segment.saga, why.run_id):
            message = f"{self._start.saga_id} was reset: nothing was undone"
            raise ApplicationError(message, type=SAGA_RESET, non_retryable=True)

    def _check_not_reset(self) -> None:
        """End this run if a reset of this workflow has created it.

        A reset would forget the undos and decisions since its point. So the next segment, which reads them all,
        continues in its place.
        """
        if _was_reset():
            message = f"this workflow was reset, so it does nothing: see 'countermand saga show {self._start.saga_id}'"
            raise ApplicationError(message, type="SegmentReset", non_retryable=True)

    async def _alert_if_slow(self) -> None:
        """Notify operators if an undo is still being retried after ``SLOW_AFTER``, and mark the workflow meanwhile."""
        while True:
            await workflow.wait_condition(lambda: bool(self._residuals.retried()))
            await workflow.sleep(SLOW_AFTER, summary="is the rollback slow?")
            if steps := self._residuals.retried():
                workflow.upsert_memo({SLOW: True})
                await alert_slow_rollback(self._start.saga_id, steps[-1])
                await workflow.wait_condition(lambda: not self._residuals.retried())
                workflow.upsert_memo({SLOW: None})

    async def _resolve_all(self) -> None:
        """The main loop: start the undos that are due, alert operators where needed, publish the state, and seal."""
        while True:
            await workflow.wait_condition(self._has_work)
            self._check_not_reset()
            if self._has_handed_back:
                return
            for step in self._due():
                self._start_undo(step)

            if escalated := self._record_escalations():
                self._saga.locks.release(self._residuals.unlockable())
                await alert_needs_attention(self._start.saga_id, escalated)

            if self._residuals.state is not self._saga.state:
                await self._publish(self._residuals.state)
            elif not self._is_sealed:
                await self._seal()
            elif self._has_ended():
                return

    def _has_work(self) -> bool:
        """Whether the main loop has something to do."""
        if _was_reset() or self._has_handed_back or self._due() or self._not_yet_escalated():
            return True
        return self._residuals.state is not self._saga.state or not self._is_sealed or self._has_ended()

    def _has_ended(self) -> bool:
        """Whether the workflow can complete: no step is unresolved, and no undo or update is running."""
        return not self._residuals.unresolved and not self._undos and workflow.all_handlers_finished()

    def _due(self) -> list[SagaStep]:
        if self._deciding.locked():
            return []
        return [step for step in self._residuals.due() if step.no not in self._undos]

    def _start_undo(self, step: SagaStep) -> None:
        task = asyncio.create_task(self._attempt(step))
        self._undos[step.no] = task
        task.add_done_callback(lambda _: self._undos.pop(step.no))

    async def _attempt(self, step: SagaStep) -> None:
        """Make one attempt at whatever a step needs next. When that has ended, the main loop looks at it again."""
        before = step.was_undone, step.leaves_no_effect
        if step.irreversible:
            # Such a step has no undo. It is due only while it is unknown whether its call has landed.
            await probe_pivot(self._saga, step)
        elif step.awaits_recheck:
            await recheck_undo(self._saga, step, in_background=True)
        else:
            await undo_step(self._saga, step, in_background=True)
        # A retry that fails again, or a recheck that finds nothing, would only fill the audit log.
        if (step.was_undone, step.leaves_no_effect) != before:
            self._is_sealed = False

    async def _stop_undo(self, step: SagaStep) -> None:
        """Cancel a step's attempt and wait for its end, so that it can't overlap with an operator's decision."""
        if step.no in self._undos:
            self._undos[step.no].cancel()
            await workflow.wait_condition(lambda: step.no not in self._undos)

    def _not_yet_escalated(self) -> list[SagaStep]:
        """The steps that need an operator, and have no audit entry for that yet."""
        return [step for step in self._residuals.needing_operator if step not in self._escalated]

    def _record_escalations(self) -> list[SagaStep]:
        """Add an audit entry for each step that newly needs an operator, and return those steps."""
        escalated = self._not_yet_escalated()
        for step in escalated:
            self._escalated.add(step)
            self._saga.journal.record_residual(step, decision="left", by="executor", reason="")
            self._is_sealed = False
        return escalated

    async def _publish(self, state: SagaState) -> None:
        """Announce a new state of the saga: to the metrics, in the search attributes, and to its conversation."""
        if self._saga.state is SagaState.COMPENSATING:
            # Nobody has counted this outcome yet, since the rollback was still under way.
            record_saga_metrics(state, workflow.info().workflow_start_time)
        self._saga.publish(state)
        self._is_sealed = False
        if state not in {SagaState.COMPENSATING, SagaState.COMMITTED}:
            await tell_session(self._session, self._saga_report())

    async def _seal(self) -> None:
        self._is_sealed = True
        async with self._sealing:
            await self._saga.seal(self._saga_report(), decided=workflow.now())

    @property
    def _session(self) -> str | None:
        return self._steps[0].call.session if self._steps else None

    @workflow.update(name=FIRST_ROUND, unfinished_policy=_ABANDON)
    async def first_round(self, _nothing: None) -> SagaReport | None:
        """Wait for the undos that could run at once, and return the saga's report as it was then."""
        await self._after_first_round()
        return self._first_report

    async def _after_first_round(self) -> None:
        await workflow.wait_condition(lambda: self._first_report is not None)

    @workflow.update(name=DECIDE, unfinished_policy=_ABANDON)
    async def decide(self, decision: ResidualDecision) -> ResidualDecisionResult:
        """Carry out an operator's decision.

        Raises:
            ApplicationError: The step is resolved already. The sender reads from the ledger how.
        """
        await self._after_first_round()
        decided = None
        async with self._deciding:
            step = next((step for step in self._residuals.unresolved if step.no == decision.step_no), None)
            if step is not None:
                await self._stop_undo(step)
                # The undo that was running may have succeeded before the cancel reached it.
                if not step.leaves_no_effect:
                    decided = await self._decide(decision, step)
                    self._decisions.append(decided)

        if decided is None or decided.settled:
            # The operator sees the undos that waited for this step, if they are quick. By then, the history also has
            # the result of a decision that has come first.
            await wait_until(self._is_idle, within=_OPERATOR_WAITS)
        if decided is None:
            message = f"step {decision.step_no} is resolved already: see 'countermand saga show {self._start.saga_id}'"
            raise ApplicationError(message, category=ApplicationErrorCategory.BENIGN)
        return decided

    def _is_idle(self) -> bool:
        return not self._undos and not self._due() and self._is_sealed and not self._sealing.locked()

    @decide.validator
    def _check(self, decision: ResidualDecision) -> None:
        """Reject a decision that is not signed, or does not fit its step. It then leaves no event in the history."""
        saga_id = self._start.saga_id
        if not is_signed(decision.signed_content(saga_id), decision.signature, self._start.options.approver):
            raise ApplicationError(f"{saga_id}: {NOT_SIGNED} 'countermand saga resolve'", type=UNSIGNED)
        if refusal := self._residuals.refusal_of(decision):
            raise ApplicationError(refusal)

    async def _decide(self, decision: ResidualDecision, step: SagaStep) -> ResidualDecisionResult:
        """Audit a decision about a step whose undo is not running, and carry it out."""
        actor = f"operator:{decision.by}"
        # The escalation must precede the operator's decision in the audit log.
        self._record_escalations()
        self._saga.journal.record_residual(step, decision=decision.choice, by=actor, reason=decision.reason)
        held_saga = step.undo.holds_saga
        try:
            detail = await self._carry_out(decision, step, actor)
        except _NotCarriedOut as why:
            return ResidualDecisionResult(decision=decision, settled=False, detail=str(why))
        finally:
            self._is_sealed = False

        is_resolved = step not in self._residuals.unresolved
        if is_resolved:
            # The step may still have waited for its provider to finish an undo.
            step.stop_polling()
            self._saga.locks.release([step])
        self._saga.locks.release(self._residuals.unlockable())

        # A step that only awaits a recheck is unresolved, but needs no further decision.
        needs_no_decision = is_resolved or not step.may_be_in_effect or (held_saga and not step.needs_operator)
        return ResidualDecisionResult(decision=decision, settled=needs_no_decision, detail=detail)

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
                blocked = ", ".join(str(other.no) for other in self._residuals.give_up(step))
                rest = f"; these steps are not undone until you decide them too: {blocked}" if blocked else ""
                return f"given up: it remains in effect{rest}"
            case ResidualAction.ACCEPT:
                # The validator has checked this too, but another decision may have been carried out since.
                if not self._residuals.is_intact():
                    raise _NotCarriedOut("not accepted: one of its steps is being undone")
                self._accept()
                return "accepted: the saga is committed"

    async def _undo_again(self, step: SagaStep, actor: str, *, overwrites: bool) -> str:
        """Run a step's undo for an operator who waits, and return a message that says how it ended."""
        if step.undo.holds_saga:
            self._escalated.difference_update(self._residuals.withdraw_objections(overrules=overwrites))
            if step in waiting_undos(self._steps):
                return "the rollback continues" if overwrites else "the rollback continues if the tool agrees now"

        # Otherwise the step was undone already, and only awaits a recheck.
        if step.may_be_in_effect:
            await undo_step(self._saga, step, actor=actor, overwrites=overwrites)

        if step.record.compensation is CompensationStatus.PENDING:
            # If the retries fail too, the step is escalated again, with a new entry and alert.
            self._escalated.discard(step)
            if step.polling:
                return str(step.polling.pending)
            return f"the undo failed again, and is retried in the background: {step.record.message}"
        if step.may_be_in_effect:
            return f"the undo failed again: {step.record.message}"
        return "undone" if step.leaves_no_effect else "undone; it will be checked again"

    def _accept(self) -> None:
        """Count the saga as committed. Its steps are then no residuals, and need no locks."""
        self._saga.locks.release(self._residuals.held)
        self._residuals.accept()

    @workflow.update(name=HAND_BACK, unfinished_policy=_ABANDON)
    async def hand_back(self, request: HandBack) -> None:
        """Give a saga that has stopped after its pivot back to its own workflow, if it is intact."""
        await self._after_first_round()
        # An operator must be told of a stop, and the audit log must have it, before the saga goes on.
        await workflow.wait_condition(lambda: not self._has_work() and not self._sealing.locked())
        async with self._deciding:
            # Unlike an operator who accepts the saga, a run must not go on with a call in doubt, or after a termination
            # or a restore. ``can_go_forward`` rules those out.
            if self._residuals.is_intact() and can_go_forward(self._saga_report()):
                await self._hand_back(request)
                # This keeps any decision waiting until the workflow has closed, which is also this update's answer.
                await workflow.wait_condition(lambda: False)

    async def _hand_back(self, request: HandBack) -> None:
        """End this segment, and start the saga's own workflow again as its next writer."""
        self._check_not_reset()
        self._is_handing_back = True
        saga_id = saga_id_of(workflow.info().workflow_id)
        await workflow.start_child_workflow(
            APPLICATION_SAGA,
            request.input,
            id=saga_id,
            memo=request.memo,
            search_attributes=initial_state(saga_id, self._start.options, self._start.owner),
            parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        )
        if self._start.options.visibility:
            # Lists must show the state of the new writer.
            workflow.upsert_search_attributes([SAGA_STATE.value_unset()])
        while self._to_pass_on:
            await _reopen_later(self._to_pass_on.pop())
        self._has_handed_back = True

    @workflow.signal(name=REOPEN, unfinished_policy=_ABANDON)
    async def reopen(self, steps: tuple[RecordedStep, ...]) -> None:
        """Take over steps that a late result, a completion or a provider's listing has shown to be residuals."""
        if self._is_handing_back:
            self._to_pass_on += steps
            return
        await self._after_first_round()
        for reopened in steps:
            known = next((step for step in self._steps if StepName(step.no, step.tool.name) == reopened.name), None)
            if not is_news(reopened, known and known.recorded()):
                continue
            if known is not None:
                self._steps.remove(known)
                if known.no in self._undos:
                    self._undos[known.no].cancel()
            self._steps.append(SagaStep.of(reopened, served_tools()))
        self._steps.sort(key=lambda step: step.no)
        self._is_sealed = False

    @workflow.query(name=RESIDUALS_REPORT)
    def report(self) -> ResidualsReport:
        """The saga's report, this segment's decisions, and those that it would admit now."""
        return ResidualsReport(
            saga=self._saga_report(), decisions=tuple(self._decisions), choices=self._residuals.choices()
        )

    def _saga_report(self) -> SagaReport:
        # While the first round runs, a step may look as if it waited for an operator.
        is_starting = self._first_report is None and self._saga.state in UNFINISHED and self._start.why is not None
        state = SagaState.COMPENSATING if is_starting else self._residuals.state
        cause = None if state is SagaState.COMMITTED else self._saga.failure
        return SagaReport(
            id=self._start.saga_id,
            state=state,
            cause=cause,
            cancelled=is_caused_by(CauseKind.CANCELLED, cause),
            steps=tuple(step.report() for step in self._steps if not step.record.is_pause),
            residuals=self._residuals.described(),
            pending=self._saga.pending,
            lock_waits=self._saga.locks.waits,
        )


async def _reopen_later(step: RecordedStep) -> None:
    """Leave a reopened step to the segment that follows the resumed run."""
    await workflow.start_child_workflow(
        RETRY_ACTIVITY,
        RetryActivityInput(activity=REOPEN_LATER, args=(step,)),
        id=f"{LATE}{step.call.step_id}/{workflow.uuid4().hex}",
        parent_close_policy=workflow.ParentClosePolicy.ABANDON,
    )


def _may_return_what_to_undo(step: SagaStep) -> bool:
    """Whether a call's code may still be running, and its undo would make use of its result."""
    return step.record.lost_attempt and step.outcome is CallOutcome.UNKNOWN and not step.tool.repeatable


def _was_reset() -> bool:
    """Whether this run continues after a reset. That needs no marker: the run ends in the task that acts on it."""
    info = workflow.info()
    return info.run_id != info.original_execution_run_id and not workflow.unsafe.is_replaying()


async def _record_manual_undo(step: SagaStep, decision: ResidualDecision) -> str:
    """Record a manual undo, unless the probe still finds the effect. Returns a message for the operator."""
    answer = ProbeAnswer.UNKNOWN
    # In a conflict, a probe can't tell the call's effect from what a person has left.
    if step.tool.probe is not None and step.record.conflict is None and not decision.despite_probe:
        answer = (await call_probe(step)).answer
    if answer in {ProbeAnswer.LANDED, ProbeAnswer.INCOMPLETE}:
        raise _NotCarriedOut(f"not recorded: the probe of {step.tool.name} still finds the effect")

    is_confirmed = answer is ProbeAnswer.NOT_LANDED
    step.undo.resolve_manually(decision.by, is_verified=is_confirmed)
    # The operator's confirmation also covers a late request, so no watch follows.
    step.forward.rule_out_late_request()
    return "done by hand, and its probe agrees" if is_confirmed else "done by hand"
