"""Forward recovery: resolves a failed attempt at a call, so that its saga continues instead of rolling back.

``recovery_rules.py`` decides, and this module gathers its evidence. The ``read`` of a ``restorable`` tool is its probe.

Without a key, an empty probe counts only after a sum of delays. Say a tool has a ``timeout`` of 30 seconds, and
declares ``lands_within`` of 20 seconds and ``visible_within`` of 5::

    0 s      its worker goes silent, but may still reach the provider
    30 s     the attempt has ended at the latest; an attempt that ends with an error skips this part
    150 s    the network has stopped retransmitting its request
    170 s    the provider has applied it, if it has arrived
    175 s    the probe would show it, and finds nothing: the call is resent

After a rejection no request is on its way, so only the last part applies. The tool may have written before it.
After an answer, an empty probe by values never counts (``answers.py``).

Recovery ends at its deadline, which counts from the call's first fault. The step then fails, and its saga rolls back.
A saga that is past its pivot can't roll back, so its recovery continues in the background.

A rollback or a termination may interrupt a call whose undo needs its result. If the call has a key, it is then resent
only to get that result. Its step has failed by then, and is undone whatever the answer.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError

from countermand.saga.execution.activity_scheduling import (
    call_forward,
    call_probe,
    inner_verdicts_of,
)
from countermand.saga.execution.attempt_faults import SENT_EARLIER, AttemptFault, fault_of
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.recovery_rules import ProbeFinding, RecoveryAction, RecoveryEvidence, decide
from countermand.saga.execution.size_limits import limit_reached
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.undo import await_undo, undo_step
from countermand.saga.model.activity_inputs import (
    InnerVerdict,
    ProbeOutput,
    StepOutput,
    answer_in,
)
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import (
    EFFECT_TIMEOUT,
    KEY_LIFETIME,
    MIN_ATTEMPTS,
    SHORT_WAIT,
    backoff,
    timeout_past_pivot,
)
from countermand.saga.model.errors import FaultKind
from countermand.saga.model.reports import CauseKind, CompensationStatus, PendingStep, RollbackCause
from countermand.saga.model.types import CallOutcome, EffectKind, ProbeAnswer
from countermand.saga.model.workflow_helpers import missed_heartbeat, uninterrupted, wait_until, workflow_logger

NO_RESULT = "it landed, but its result is not known, or is too large"

_ANNOUNCE_AFTER = timedelta(seconds=1)
"""A shorter recovery is not shown to the user."""

_LAG_BACKOFF = Backoff(0.2, 2)

_QUICK_TAKEOVERS = 2
"""After this many attempts that miss their heartbeats, the workers are more likely to be slow than dead."""


_FINDINGS = {
    ProbeAnswer.LANDED: ProbeFinding.EFFECT,
    ProbeAnswer.INCOMPLETE: ProbeFinding.PART,
    ProbeAnswer.NOT_LANDED: ProbeFinding.NOTHING,
    ProbeAnswer.UNKNOWN: ProbeFinding.CANNOT_TELL,
}


class ForwardRecovery:
    """Makes the attempts at one call, until its step has an outcome or is pending at its provider."""

    def __init__(self, saga: LiveSaga, step: SagaStep) -> None:
        self._saga = saga
        self._step = step
        self._tool = step.tool
        self._timeout = saga.options.recovery_time
        self._max_attempts = step.tool.max_attempts or saga.options.max_attempts

        self._attempts = 0
        # Those that found their caller gone have sent nothing, and don't count against ``max_attempts``.
        self._unsent_attempts = 0
        self._unrecognized_errors = 0
        self._may_be_in_progress = False
        self._has_undone_part = False
        self._missed_heartbeats = 0
        self._pauses = 0
        # When the deadline began to count, and the client's request for which it counts.
        self._began: datetime | None = None
        self._request = step.call.request
        # How much longer a chat waits, to learn the outcome of an unanswered request.
        self._extension = timedelta()
        # Until when an empty probe proves nothing.
        self._hidden_until = workflow.now()
        self._last_fault_at = workflow.now()
        self._key_expires = workflow.now() + KEY_LIFETIME
        # A blocking attempt that never returns must not hold the saga's earlier effects forever.
        self._blocked_until = workflow.now() + step.tool.timeout + EFFECT_TIMEOUT
        # The latest probe since the latest attempt.
        self._probed: ProbeOutput | None = None

    async def run(self) -> None:
        """Record the call's outcome in its step."""
        step = self._step
        if step.record.stray_attempt:
            # Only in the history of a run that was reset under 0.6, which went on to make its calls.
            self._attempts = 1
            fault = SENT_EARLIER
        else:
            fault = await self._attempt()
        try:
            while fault is not None:
                self._record_fault(fault)
                if not await self._recover(fault):
                    await self._conclude(fault)
                    if self._needs_result_for_undo(fault):
                        await uninterrupted(self._resend_for_undo(fault))
                    return
                fault = await self._attempt()
        finally:
            step.forward.clear_recovery()

    async def take_over(self, first_sent: datetime) -> None:
        """Get the result for the undo of a call whose workflow was terminated, as that workflow would have."""
        self._attempts = self._step.call.attempt
        self._key_expires = first_sent + KEY_LIFETIME
        self._step.client.record_liveness(is_unreachable=True)
        if self._needs_result_for_undo(SENT_EARLIER):
            await self._resend_for_undo(SENT_EARLIER)

    # One attempt.

    async def _attempt(self) -> AttemptFault | None:
        """Make an attempt. Returns its fault; or None once its response is recorded in the step."""
        step = self._step
        self._attempts += 1
        self._probed = None
        step.start_attempt(self._attempts)
        request = step.call.request
        try:
            output = await self._send()
        except asyncio.CancelledError:
            # The SDK drops an activity's end that arrives together with a cancel. That may have been its timeout.
            return AttemptFault(FaultKind.PERMANENT, CauseKind.CANCELLED, "cancelled while it ran", is_lost=True)
        except ActivityError as error:
            self._record_inner(inner_verdicts_of(error))
            step.forward.record_answer(answer_in(getattr(error.cause, "details", ())))
            if missed_heartbeat(error):
                self._missed_heartbeats += 1
            return fault_of(step, error, was_adopted=step.call.request != request)

        self._record_inner(output.inner_verdicts)
        failure = output.failure
        if failure is None or not (failure.busy or failure.rate_slot_in):
            step.record_response(output)
            return None
        return AttemptFault(
            FaultKind.REJECTED,
            CauseKind.UNAVAILABLE,
            failure.message,
            had_no_effect=True,
            retry_after=failure.retry_after,
            output=output,
        )

    def _record_inner(self, verdicts: Iterable[InnerVerdict]) -> None:
        """Log the verdicts on an attempt's inner calls. One that was refused fails the saga."""
        for verdict in verdicts:
            ruling = "refused" if verdict.refusal else "allowed"
            self._saga.journal.record_verdict(verdict.tool, verdict.args, rule=verdict.rule, verdict=ruling)
            if verdict.refusal:
                message = f"ToolDeclarationError: {verdict.refusal}"
                self._saga.fail(RollbackCause(kind=CauseKind.INVALID, step_no=self._step.no, message=message))

    async def _send(self) -> StepOutput:
        """Send the call. Send it again if its activity only reserved a rate slot."""
        can_retry = self._tool.repeatable and self._has_attempts_left
        expects_takeover = can_retry and self._missed_heartbeats < _QUICK_TAKEOVERS
        has_slot = False
        while True:
            output = await call_forward(
                self._step, can_retry=can_retry, expects_takeover=expects_takeover, has_rate_slot=has_slot
            )
            delay = output.failure.rate_slot_in if output.failure else None
            if delay is None:
                return output
            slot = workflow.now() + delay
            await self._sleep(delay, wakes_on_adoption=False)
            if self._is_interrupted:
                return output
            # After an outage, the calls whose slots have passed must not all be sent at once.
            has_slot = workflow.now() - slot < SHORT_WAIT

    def _record_fault(self, fault: AttemptFault) -> None:
        """Start the deadline at the first fault, and work out for how long this one may hide an effect."""
        now = workflow.now()
        self._began = self._began or now
        self._last_fault_at = now
        self._unsent_attempts += fault.is_unsent
        self._may_be_in_progress |= self._tool.idempotent and fault.kind is FaultKind.UNANSWERED
        # While a provider works on a key, it may answer that key with any error. Only a declared refusal is an answer.
        awaits_answer = self._may_be_in_progress and fault.kind is FaultKind.UNRECOGNIZED and not fault.had_no_effect
        if not fault.kind.is_transient and not awaits_answer:
            self._unrecognized_errors += 1
        if fault.had_no_effect or self._tool.effect is EffectKind.READ:
            return

        self._step.forward.record_unanswered_attempt()
        if fault.kind is FaultKind.REJECTED:
            hidden_for = self._tool.visible_within
        else:
            self._step.forward.record_request_in_transit(is_lost=fault.is_lost)
            still_running = self._tool.timeout if fault.is_lost else timedelta()
            hidden_for = still_running + self._tool.late_window(self._step.call)
        self._hidden_until = max(self._hidden_until, now + hidden_for)
        if fault.kind is FaultKind.UNANSWERED and self._waits_for_outcome:
            self._extension = max(self._extension, hidden_for)

    # Between two attempts.

    async def _recover(self, fault: AttemptFault) -> bool:
        """Wait and probe. Returns True if the call is to be sent again, and False if it is found or given up."""
        if not self._may_recover_from(fault):
            return False
        retry_after = fault.retry_after
        while await self._pause(retry_after):
            retry_after = None
            evidence = await self._gather_evidence()
            if self._is_interrupted:
                break
            match decide(evidence):
                case RecoveryAction.RESEND:
                    return await self._prepare_resend(evidence)
                case RecoveryAction.UNDO_PART:
                    # The next probe has to confirm that nothing is left.
                    if not await self._undo_part():
                        break
                case RecoveryAction.ADOPT | RecoveryAction.GIVE_UP:
                    break
                case RecoveryAction.WAIT:
                    continue
        return False

    def _may_recover_from(self, fault: AttemptFault) -> bool:
        """Whether waiting can resolve a fault."""
        if not self._has_attempts_left:
            # No undo could make up for an irreversible call that lands late, so its probe still looks for it.
            return self._step.irreversible and self._step.record.stray_attempt and self._tool.probe is not None
        if self._unrecognized_errors >= MIN_ATTEMPTS:
            return False
        if fault.kind is FaultKind.PERMANENT:
            # With a key, a retry is harmless and quick. It may succeed after all, as with a refreshed token.
            is_error_of_tool = fault.cause is CauseKind.UNAVAILABLE
            return self._tool.repeatable and is_error_of_tool and not fault.not_called
        return self._tool.repeatable or self._tool.probe is not None or not self._step.record.stray_attempt

    async def _gather_evidence(self) -> RecoveryEvidence:
        """Probe the call, if it may have had an effect, and record in its step if that is ruled out."""
        may_have_effect = self._step.record.stray_attempt
        may_be_hidden = workflow.now() < self._hidden_until
        finding = ProbeFinding.CANNOT_TELL
        if may_have_effect and self._tool.probe is not None:
            # A cancel that arrives together with the probe's answer only ends this round.
            finding = ProbeFinding.UNAVAILABLE
            with suppress(asyncio.CancelledError):
                self._probed = await call_probe(self._step, recovering=True)
                finding = self._finding_of(self._probed)
                may_be_hidden |= self._probed.too_early
        # Say an order goes from "paid" through "packing" to "shipped". A later read may show the intended value.
        may_be_under_way = finding is ProbeFinding.CANNOT_TELL and self._tool.is_restorable and may_be_hidden
        if may_have_effect and may_be_under_way and workflow.patched("an update may be under way"):
            finding = ProbeFinding.UNAVAILABLE
        is_found_bare = finding is ProbeFinding.EFFECT and self._step.record.result is None and not self._step.polling
        evidence = RecoveryEvidence(
            finding=finding,
            may_have_effect=may_have_effect,
            may_be_hidden=may_be_hidden,
            lacks_result=is_found_bare and workflow.patched("a key fetches the result that a probe lacks"),
            has_key=self._tool.repeatable,
            is_key_old=workflow.now() > self._key_expires,
            resumes=self._tool.resumes,
            has_undo=self._tool.undo is not None,
            has_attempts_left=self._has_attempts_left,
        )
        if evidence.proves_absence:
            self._step.forward.rule_out_late_request()
        return evidence

    def _finding_of(self, probed: ProbeOutput) -> ProbeFinding:
        if self._step.forward.probe_unavailable:
            return ProbeFinding.UNAVAILABLE
        if probed.pending is not None:
            return ProbeFinding.EFFECT
        # A probe by values can't rule out the effect of a call that has answered. But it may find one that shows late.
        is_unconfirmed = self._step.has_doubtful_answer and self._tool.probes_by_values
        may_yet_show = is_unconfirmed and probed.answer is ProbeAnswer.UNKNOWN and workflow.now() < self._hidden_until
        if probed.too_early or may_yet_show:
            return ProbeFinding.NOTHING
        return ProbeFinding.CANNOT_TELL if probed.failure else _FINDINGS[probed.answer]

    async def _prepare_resend(self, evidence: RecoveryEvidence) -> bool:
        """Return whether a process can resend the call, and count a resend that only the probe has made safe."""
        if not await self._has_caller():
            return False
        if evidence.has_key and not evidence.is_key_old and workflow.now() > self._key_expires:
            # The key has grown old while the run was paused.
            return decide(await self._gather_evidence()) is RecoveryAction.RESEND
        if evidence.may_have_effect and not evidence.has_key:
            self._step.count_resend()
        if self._has_undone_part:
            self._has_undone_part = False
            self._step.count_undone_part()
        return True

    async def _undo_part(self) -> bool:
        """Undo the part of the effect that the probe finds, and return whether the recovery can continue."""
        step = self._step
        step.forward.record_partial_effect()
        self._has_undone_part = True
        try:
            await undo_step(self._saga, step)
            await await_undo(self._saga, step)
            # A late copy of the undo would remove the effect of the resend.
            return step.record.compensation is not CompensationStatus.FAILED and step.record.undo_lands_until is None
        finally:
            step.record_undone_part()

    async def _pause(self, retry_after: timedelta | None) -> bool:
        """Wait for the next round, and return whether there is one."""
        if self._is_interrupted or limit_reached(steps=0):
            return False
        if workflow.now() >= self._deadline and not self._has_guaranteed_attempt:
            await self._wait_for_adoption()
            self._restart_if_caller_is_blocked()
        self._restart_if_adopted()

        pause = self._next_pause(retry_after)
        if pause is None:
            return False
        self._announce(pause)
        with self._step.forward.pausing(in_background=self._is_in_background):
            await self._sleep(pause, wakes_on_adoption=retry_after is None)
        return not self._is_interrupted

    def _next_pause(self, retry_after: timedelta | None) -> timedelta | None:
        """The time until the next round; None if that would be after the deadline."""
        now = workflow.now()
        # The jitter keeps the lines of a batch from returning to their provider all at once.
        pause = backoff(self._pauses, self._timeout) * workflow.random().uniform(0.8, 1)
        self._pauses += 1
        time_left = self._deadline - now
        if self._has_guaranteed_attempt:
            time_left = max(time_left, SHORT_WAIT)
        if time_left <= timedelta() or (retry_after is not None and retry_after > time_left):
            return None
        if retry_after is not None:
            # It is only a minimum. Say an overloaded provider always asks for no pause: it would get hundreds of calls.
            return max(retry_after, min(pause, time_left))

        # Wake up at each time at which the decision can change.
        moments = (self._hidden_until, self._callers_deadline)
        return min(pause, time_left, *(moment - now for moment in moments if moment > now))

    async def _sleep(self, duration: timedelta, *, wakes_on_adoption: bool) -> None:
        step = self._step
        request = step.call.request

        def is_over() -> bool:
            return self._is_interrupted or (wakes_on_adoption and step.call.request != request)

        # Nothing is in flight, so swallow a cancel. If it propagated, the outcome would count as unknown.
        with suppress(asyncio.CancelledError):
            await wait_until(is_over, within=duration, summary=f"step {step.no} is tried again")

    def _announce(self, pause: timedelta) -> None:
        """Show the wait in the saga's report, from where it reaches streams, chats and batches."""
        step = self._step
        if step.forward.recovery is not None and step.forward.recovery.deadline == self._deadline:
            return
        if workflow.now() + pause - (self._began or workflow.now()) < _ANNOUNCE_AFTER:
            return
        step.forward.announce_recovery(PendingStep.for_recovery(self._tool.name, step.call, self._deadline))
        workflow_logger.warning("saga %s: %s: check its provider", step.call.saga_id, step.forward.recovery)

    # The process that runs the tool's code.

    async def _has_caller(self) -> bool:
        """Whether a process can run the next attempt. If the call's own is gone, wait for one that adopts the call."""
        await self._wait_for_adoption()
        self._restart_if_adopted()
        return not self._step.client.orphaned and not self._is_interrupted

    async def _wait_for_adoption(self) -> None:
        """Wait until the run that has taken over the saga, or will resume it, sends an orphaned call again."""
        step = self._step
        if not step.client.orphaned:
            return
        # A caller that polls sends its call again once that is no longer shown as pending.
        step.forward.clear_recovery()
        within = (
            self._saga.options.heal_for if self._is_in_background else max(step.client_options.lease, self._timeout)
        )

        def is_over() -> bool:
            return not step.client.orphaned or step.scheduling.is_stopped

        with suppress(asyncio.CancelledError):
            # A pause or a resume starts the wait again, with its own time.
            while await wait_until(
                lambda was=step.client.resume_within: is_over() or step.client.resume_within != was,
                within=step.client.resume_within or within,
                summary=f"step {step.no} waits for its run",
            ):
                if is_over():
                    return

    def _restart_if_adopted(self) -> None:
        """Give a run that has adopted the call a deadline of its own: it may have started long after the fault."""
        if self._step.call.request != self._request:
            self._request = self._step.call.request
            self._began = workflow.now()
            self._pauses = 0

    def _restart_if_caller_is_blocked(self) -> None:
        """Keep waiting while a blocking attempt holds its caller anyway, since its client may yet retry and succeed."""
        attempt_runs = self._probed is not None and self._probed.attempt_runs
        is_caller_blocked = self._step.client_options.blocks_caller and attempt_runs
        if self._timeout and is_caller_blocked and workflow.now() < self._blocked_until:
            self._began = workflow.now()

    # The limits.

    @property
    def _has_attempts_left(self) -> bool:
        return self._max_attempts is None or self._attempts - self._unsent_attempts < self._max_attempts

    @property
    def _has_guaranteed_attempt(self) -> bool:
        """Whether a retry is due whatever the deadline, because it is safe and needs no long wait."""
        is_safe = self._tool.repeatable or not self._step.record.stray_attempt
        return is_safe and self._attempts < MIN_ATTEMPTS and self._pauses < MIN_ATTEMPTS

    @property
    def _waits_for_outcome(self) -> bool:
        """Whether the call is a served chat's, whose rollback would have to watch for a late request anyway.

        Its user sees the wait, and can cancel it. The caller of a wrapped graph may have a timeout of its own.
        """
        step = self._step
        is_served_chat = step.client_options.adoptable and step.call.session is not None
        return is_served_chat and bool(self._timeout) and step.may_land_late and not step.call.for_undo

    @property
    def _callers_deadline(self) -> datetime:
        """Until when the call's caller waits."""
        return (self._began or workflow.now()) + self._timeout + self._extension

    @property
    def _deadline(self) -> datetime:
        """When the recovery ends."""
        if not self._continues_in_background:
            return self._callers_deadline
        return (
            (self._began or workflow.now())
            + timeout_past_pivot(self._timeout)
            + self._tool.late_window(self._step.call)
        )

    @property
    def _continues_in_background(self) -> bool:
        """Whether giving up would need an operator, since the saga can't roll back, and the run can finish later."""
        step = self._step
        is_past_pivot = self._saga.pivoted or (step.irreversible and step.record.stray_attempt)
        is_enabled = (
            bool(self._timeout) and step.client_options.can_finish_later and not step.scheduling.stopped_by_rollback
        )
        return is_past_pivot and is_enabled and self._tool.effect is not EffectKind.READ

    @property
    def _is_in_background(self) -> bool:
        return self._continues_in_background and workflow.now() >= self._callers_deadline

    @property
    def _is_interrupted(self) -> bool:
        """Whether nothing needs the call to succeed any more."""
        step = self._step
        if step.call.for_undo:
            return False
        if step.scheduling.cancelled_by_client or step.client.run_has_ended:
            return True
        if step.irreversible and step.record.stray_attempt and self._tool.repeatable:
            # Its outcome decides whether the saga may roll back, and a retry is the surest way to learn that.
            return step.scheduling.stopped_by_rollback and step.client.orphaned
        is_cancelled = step.irreversible and self._saga.is_cancelled_before_pivot
        return step.scheduling.stopped_by_rollback or is_cancelled

    # The result for an undo.

    def _needs_result_for_undo(self, fault: AttemptFault) -> bool:
        """Whether a keyed call has failed only because its run has stopped, and its undo lacks the result."""
        step = self._step
        tool = self._tool
        if not tool.idempotent or tool.undo is None or tool.is_restorable or tool.undoes_by_key or self._saga.pivoted:
            return False
        # A call that its provider has accepted as pending has had its answer.
        is_unanswered = step.outcome is CallOutcome.UNKNOWN and step.call.reference is None
        has_lost_caller = fault.not_called or step.client.orphaned or step.client.is_unreachable
        return is_unanswered and (self._is_interrupted or has_lost_caller)

    async def _resend_for_undo(self, fault: AttemptFault) -> None:
        """Resend a failed call with its key, until it has an answer or another recovery timeout has passed."""
        step = self._step
        step.resend_for_undo(on_any_worker=step.client.is_unreachable)
        self._began = workflow.now()
        self._extension = timedelta()
        self._pauses = 0
        self._unrecognized_errors = 0
        while self._has_attempts_left and self._unrecognized_errors < MIN_ATTEMPTS and not limit_reached(steps=0):
            pause = self._next_pause(fault.retry_after)
            if pause is None:
                return
            await self._sleep(pause, wakes_on_adoption=False)
            if workflow.now() > self._key_expires:
                return
            latest = await self._attempt()
            if latest is None:
                # The step stays failed: a saga that keeps its finished calls must not keep this one.
                step.forward.revise_outcome(CallOutcome.UNKNOWN)
                step.stop_polling()
                return
            fault = latest
            self._record_fault(fault)
            step.resend_for_undo(on_any_worker=fault.not_called or step.client.is_unreachable)

    # The end.

    async def _outwait_lag(self) -> None:
        """Probe for as long as the last attempt's effect may be hidden.

        This can't be left to the watch. After the rollback, the user may repeat the call, and no lock then proves whose
        effect a probe finds.
        """
        until = self._last_fault_at + min(self._tool.visible_within, max(self._timeout, SHORT_WAIT))
        finding = self._finding_of(self._probed) if self._probed else None
        if finding in {ProbeFinding.EFFECT, ProbeFinding.CANNOT_TELL}:
            return
        for pause in _LAG_BACKOFF.seconds():
            is_last = workflow.now() >= until
            evidence = await self._gather_evidence()
            if is_last or evidence.finding not in {ProbeFinding.NOTHING, ProbeFinding.PART}:
                return
            await workflow.sleep(pause, summary=f"step {self._step.no} may not show yet")

    async def _conclude(self, fault: AttemptFault) -> None:
        """Record the outcome of a call that gets no further attempt."""
        step = self._step
        # A key only repeats an answer, so its resends may have ended long before the probe can confirm that.
        awaits_probe = step.has_doubtful_answer and self._tool.probe is not None and self._tool.repeatable
        needs_lock = self._tool.probes_by_values and not self._tool.repeatable
        if step.record.stray_attempt and (awaits_probe or needs_lock):
            await uninterrupted(self._outwait_lag())
        if not step.record.stray_attempt:
            _record_no_effect(step, fault)
            return

        # A stopped step needs no probe here: its undo follows, or the rollback probes it if it is irreversible.
        has_answer = self._probed is not None and not step.forward.probe_unavailable
        if self._tool.probe is not None and not has_answer and not step.scheduling.stopped_by_rollback:
            # After a permanent error, an object that has the intended value may well be somebody else's work.
            self._probed = await call_probe(step, recovering=fault.kind is not FaultKind.PERMANENT)
        is_lost_without_key = fault.kind is FaultKind.UNANSWERED and not self._tool.repeatable
        if self._probed is not None and self._probed.is_unchanged and is_lost_without_key:
            # Nothing will show whether the request has landed. A resend was better, since this keeps its object locked.
            self._probed = await call_probe(step, recovering=True, accepts_unchanged=True)

        if fault.cause is CauseKind.REFUSED:
            step.fail(
                CallOutcome.UNKNOWN, CauseKind.UNAVAILABLE, f"{fault.message}; an earlier attempt may take effect"
            )
        else:
            step.fail(CallOutcome.UNKNOWN, fault.cause, fault.message)
        if self._probed is not None:
            if self._probed.answer is ProbeAnswer.INCOMPLETE:
                step.forward.record_partial_effect()
            record_probe(step, self._probed, unanswered_since=self._hidden_until - step.window)
        # The caller can't continue without a result, so a call that has landed without one has to be undone.
        if step.outcome is CallOutcome.DONE and step.record.result is None:
            step.fail(CallOutcome.UNKNOWN, CauseKind.LIMIT, NO_RESULT)


def _record_no_effect(step: SagaStep, fault: AttemptFault) -> None:
    """Record the failure of a call whose attempts had no effect, and can no longer have one."""
    if fault.output is not None:
        step.record_response(fault.output)
        return
    step.forward.has_paused = fault.has_paused
    step.fail(CallOutcome.REFUSED, fault.cause, fault.message, not_called=fault.not_called)


def record_probe(step: SagaStep, probed: ProbeOutput, *, unanswered_since: datetime) -> None:
    """Record what the last probe says of a call whose outcome is unknown.

    If the probe finds the effect, the step is done. But "not landed" does not make the step refused: a request can
    take effect after its error, as behind a proxy's 504.

    - A step that has an undo stays unknown, and is undone.
    - An irreversible step stays unknown too, and ``probe_pivot`` watches it until its request can no longer arrive.
    """
    if probed.answer is ProbeAnswer.LANDED:
        step.forward.succeed(step.record.result)
    elif step.irreversible and probed.failure:
        # The provider says that the call has failed for good.
        step.forward.revise_outcome(CallOutcome.REFUSED)
    elif step.irreversible and step.call.reference is None:
        # A working probe that can't tell won't know more later, so the step needs an operator instead of a watch. A
        # call with a reference gets no watch either: it is pending, and may finish at any time.
        can_tell_later = probed.answer is ProbeAnswer.NOT_LANDED or probed.too_early or step.forward.probe_unavailable
        step.undo.watch_from(unanswered_since if can_tell_later else None)
