"""A step: one tool call of a saga, while its workflow runs.

A step's record has the ``outcome`` of its call, and the ``compensation``. Most of this module derives from these
whether the call can still be in effect. That is hard only after an unanswered attempt::

    0 s     charge(5) times out             the outcome is unknown
    1 s     the undo finds no charge        that proves nothing yet, so the saga watches for a late request
    6 s     recheck 1 finds no charge
    9 s     the delayed request lands
    11 s    recheck 2 refunds the charge
    5 min   the last recheck                the window is over, and the step leaves no effect

A fenced tool needs no rechecks, because its provider rejects a call that arrives after its undo.

``polling`` is set while a call or an undo is pending at its provider, like a bank transfer.
``CompensationStatus.PENDING`` is broader: it covers any undo that is due and unfinished.
"""

from dataclasses import replace
from datetime import datetime, timedelta
from typing import Self

from pydantic import BaseModel
from temporalio import workflow

from countermand.saga.execution.step_state import (
    ClientCallOptions,
    ClientProcessState,
    ForwardCallState,
    OncePerState,
    RecordHolder,
    SchedulingState,
    UndoState,
)
from countermand.saga.execution.timers import PollSchedule
from countermand.saga.ledger.steps import RecordedStep, merged_keys, reported_compensation
from countermand.saga.model.activity_inputs import DEFAULT_RULES, RESERVE_LIMIT, InnerCallRules, StepOutput
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.lossy_results import load_result
from countermand.saga.model.pending import Pending, Queued
from countermand.saga.model.reports import (
    CauseKind,
    CompensationStatus,
    RollbackCause,
    StepReport,
)
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, EffectKind, JsonObject, ProbeBaseline, StepContext

_RECHECK_BACKOFF = Backoff(5)
"""Each recheck doubles the time of the watch: a five-minute watch has seven, and one of a day has sixteen."""

_AT_ONCE = timedelta(milliseconds=1)

REUSED_PAYMENTS = "a reused payment covers a delivery"


_ONLY_FOLDED = dict.fromkeys(("started", "undo_started", "undo_ended", "probe", "known_part")) | {
    "follows_lost_attempt": False
}
"""What only the fold reads from a history. A live step does not keep these up to date, so it must not pass them on."""


class SagaStep(RecordHolder):
    """One tool call: its stored ``record``, and what its workflow needs to run it. Steps are compared by identity.

    Attributes:
        polling: The timer of the record's ``pending``, while the call or its undo is pending at the provider.
    """

    def __init__(self, tool: ToolSpec, record: RecordedStep) -> None:
        super().__init__(record)
        self.tool = tool
        self.client_options = ClientCallOptions()
        self.inner_rules = DEFAULT_RULES
        self.scheduling = SchedulingState()
        self.once_per = OncePerState()
        self.client = ClientProcessState()
        self.forward = ForwardCallState.ended(self)
        self.undo = UndoState(self, has_failed=record.compensation is CompensationStatus.FAILED)
        self.polling = PollSchedule(record.pending) if record.pending else None

    @classmethod
    def new(cls, tool: ToolSpec, call: StepContext, args: JsonObject, *, action: str = "") -> Self:
        """The step of a call that is yet to be made, with its ``once_per`` action."""
        record = RecordedStep.model_construct(
            tool=tool.name, call=call, args=args, outcome=CallOutcome.UNKNOWN, stray_attempt=False
        )
        step = cls(tool, record)
        step.forward.is_open = True
        step.once_per.action = action
        return step

    @classmethod
    def of(cls, recorded: RecordedStep, tools: Toolset) -> Self:
        """Continue a step of another workflow or run.

        Raises:
            ToolMissing: The step's tool is not in ``tools``.
        """
        tool = tools.named(recorded.tool)
        # A step is continued only to be undone, so polling resumes for a pending undo, but not for a pending call.
        pending = recorded.pending if recorded.pending and recorded.pending.undo else None
        is_pause = recorded.is_pause and recorded.outcome is CallOutcome.REFUSED
        return cls(tool, recorded.changed(tool=tool.name, pending=pending, is_pause=is_pause, **_ONLY_FOLDED))

    def recorded(self) -> RecordedStep:
        """The record as it may leave the workflow: validated, which masks and shortens its texts."""
        return RecordedStep(**vars(self.record))

    @property
    def call(self) -> StepContext:
        """What the tool is told about its call."""
        return self.record.call

    @property
    def args(self) -> JsonObject:
        """The call's arguments."""
        return self.record.args

    @property
    def outcome(self) -> CallOutcome | None:
        """How the call has ended; None while it runs or is pending. Its record then says ``UNKNOWN``."""
        return None if self.forward.is_open else self.record.outcome

    @property
    def was_built_on(self) -> bool:
        """Whether the call's caller has got its result."""
        return self.outcome is CallOutcome.DONE and not self.record.is_late

    @property
    def no(self) -> int:
        """The step's number, from 1."""
        return self.call.step_no

    @property
    def summary(self) -> str:
        """What Temporal's web UI shows for the call."""
        if self.call.agent:
            return f"step {self.no}, chosen by {self.call.agent}"
        return f"step {self.no}"

    @property
    def undo_key(self) -> str:
        """The undo's idempotency key.

        The key changes only if an earlier undo found nothing or was reverted, since the provider would repeat its
        response to the old key. After an undo that had its effect, another key could refund twice.
        """
        suffix = self.record.check.key_suffix if self.record.check else ""
        if self.record.failed_undo:
            suffix += f":{self.record.failed_undo.isoformat()}"
        return undo_key_of(self.call.step_key, suffix, undone_parts=self.call.undone_parts)

    @property
    def irreversible(self) -> bool:
        """Whether the step can't be undone. A call that ``once_per`` does not repeat has no effect to undo."""
        return self.tool.effect is EffectKind.IRREVERSIBLE and not self.once_per.is_duplicate

    @property
    def is_reservation(self) -> bool:
        """Whether the step only counts other steps against a daily limit."""
        return self.tool.name == RESERVE_LIMIT

    def covers(self, purchase: SagaStep) -> bool:
        """Whether the step is the reservation of a purchase. After a reset, its number alone would not show that."""
        return self.is_reservation and purchase.call.reservation == self.no

    @property
    def was_done_before(self) -> bool:
        """Whether the step reused the result of an earlier call (``once_per``)."""
        return self.once_per.is_duplicate and self.outcome is CallOutcome.DONE

    @property
    def reuses_payment(self) -> bool:
        """Whether the step repeats an earlier call for a ``purchase``, on which a delivery may then rely."""
        is_reused = self.once_per.is_duplicate and self.outcome is not CallOutcome.REFUSED
        return is_reused and self.tool.purchase is not None and workflow.patched(REUSED_PAYMENTS)

    @property
    def may_be_in_effect(self) -> bool:
        """True if the record is ``in_effect``, and the call has an effect of its own: it is no read or duplicate."""
        return self.record.in_effect and self.tool.effect is not EffectKind.READ and not self.once_per.is_duplicate

    @property
    def was_undone(self) -> bool:
        """True if the step's undo, or one of the rechecks since, removed an effect."""
        if self.record.compensation is CompensationStatus.DONE:
            return True
        return self.record.check is not None and self.record.check.was_undone

    @property
    def may_land_late(self) -> bool:
        """True if an attempt got no response, and nothing but time can show that it will not take effect."""
        if not self.record.stray_attempt or self.tool.fenced:
            return False
        if self.tool.repeatable or self.tool.undoes_by_key:
            # The call may have been sent several times, so one effect that was found rules out no other.
            return True
        if self.is_unconfirmed_update:
            return True
        if self.outcome in {CallOutcome.DONE, CallOutcome.REFUSED}:
            # Without a key, only the last attempt was still open, and its outcome has been found out since.
            return False
        if self.record.check is not None:
            # A recheck may have undone one late request, and another may follow: an HTTP client that gets no response
            # may resend its request.
            return True
        # If an undo has found the whole effect of that attempt, no more can arrive.
        return not self.was_undone or self.record.partly_done

    @property
    def is_unconfirmed_update(self) -> bool:
        """True if an update without a response counts as done, because its object had the intended values already."""
        snapshot = self.record.snapshot
        is_unanswered = self.record.stray_attempt and not self.tool.repeatable
        return is_unanswered and snapshot is not None and snapshot.changed_nothing

    @property
    def request_lands_until(self) -> datetime | None:
        """Until when a request that the saga no longer waits for may change the object of the step's locks."""
        if self.is_unconfirmed_update and self.record.ended is not None:
            return self.record.ended + self.window
        return self.record.undo_lands_until

    @property
    def window(self) -> timedelta:
        """For how long finding no effect proves nothing: a request may be on its way, or its effect not visible yet."""
        if not self.may_land_late:
            return self.tool.visible_within
        still_running = self.tool.timeout if self.record.lost_attempt else timedelta()
        return still_running + self.tool.late_window(self.call)

    @property
    def must_show(self) -> bool:
        """True if the call has succeeded so long ago that its provider can no longer hide the effect."""
        since = self.record.ended
        return since is not None and workflow.now() - since >= self.tool.visible_within

    @property
    def awaits_recheck(self) -> bool:
        """True if the step was undone, but an attempt may still arrive, or its effect may not be visible yet."""
        if self.record.compensation not in {
            CompensationStatus.DONE,
            CompensationStatus.NOOP,
            CompensationStatus.UNCLEAR,
        }:
            return False
        if self.record.check is not None and self.record.check.is_last:
            return False
        return self.may_land_late or self.record.evidence == "doubtful"

    @property
    def stays_unclear(self) -> bool:
        """True if nothing says whether the step's undo has worked, and no recheck will."""
        return self.record.compensation is CompensationStatus.UNCLEAR and not self.awaits_recheck

    @property
    def has_doubtful_answer(self) -> bool:
        """True if the call has returned, and nothing has shown since what it has done."""
        return bool(self.record.answer) and self.record.result is None

    @property
    def is_undo_for_unanswered_attempt(self) -> bool:
        """True if the next undo looks for an effect that the provider has never confirmed or accepted."""
        if self.call.reference is not None:
            return False
        return self.outcome is CallOutcome.UNKNOWN or (self.record.check is not None and self.record.stray_attempt)

    @property
    def must_be_asked(self) -> bool:
        """True if the step's ``undoable`` has to say yes before its saga's next undo. An undo under way asks itself."""
        is_ahead = self.record.compensation is CompensationStatus.PENDING and self.record.undo_no is None
        return is_ahead and self.tool.undoable is not None and not (self.undo.is_allowed or self.undo.is_forced)

    @property
    def is_undo_unconfirmed(self) -> bool:
        """True if an effect may yet turn up that no further undo could remove, so that earlier undos have to wait.

        - A checkout got no response. It may still land, and then ship: its tool declares ``undoable``.
        - An undo that can't be repeated has answered, and its probe has yet to confirm that.
        """
        if self.stays_unclear:
            return False
        if self.may_land_late:
            return self.tool.undoable is not None and self.record.result is None and self.is_residual
        if self.tool.undo_names_effect or self.tool.is_restorable:
            return False
        return self.awaits_recheck or (self.record.check is not None and self.may_be_in_effect)

    @property
    def is_being_rechecked(self) -> bool:
        """True if the undo that is under way is a recheck."""
        return self.record.check is not None and self.record.compensation is CompensationStatus.PENDING

    @property
    def is_watched(self) -> bool:
        """True if no effect is known to remain, and the saga only watches for a late request."""
        if self.irreversible:
            # Such a step has no undo: ``PENDING`` means that it is being probed. Retries begin when its watch is over.
            is_being_probed = self.record.compensation is CompensationStatus.PENDING
            return is_being_probed and self.record.watched_since is not None and self.undo.retries is None
        has_rechecks_left = self.awaits_recheck or self.is_being_rechecked
        # While ``polling`` is set, the provider is still working on an undo, so an effect may remain.
        return self.may_land_late and self.polling is None and has_rechecks_left and not self.record.unclear_answer

    @property
    def is_retried(self) -> bool:
        """True if the step's undo or probe is being tried. If that lasts, operators hear of a slow rollback."""
        if self.record.compensation is not CompensationStatus.PENDING or self.polling is not None:
            return False
        if self.is_watched or self.record.unclear_answer:
            # A recheck is routine. It counts only once it fails and is retried.
            return self.undo.retries is not None and self.undo.retries.attempts > 1
        return True

    @property
    def leaves_no_effect(self) -> bool:
        """True if the step is known to have no effect, now or later."""
        return not self.may_be_in_effect and not self.awaits_recheck

    @property
    def is_finished(self) -> bool:
        """True if the call is known to have had its effect, and no undo has begun."""
        return (
            self.may_be_in_effect
            and self.outcome is CallOutcome.DONE
            and self.record.compensation is CompensationStatus.NONE
        )

    @property
    def is_residual(self) -> bool:
        """True if the step may have an effect that its saga's rollback should have removed."""
        return not self.leaves_no_effect and not self.record.is_settled

    @property
    def reported_outcome(self) -> CallOutcome | None:
        """The outcome for a report.

        An error that was only presumed to be a refusal has the outcome ``unknown``, so that an undo runs as a
        precaution. Once that undo has run, the refusal is certain, and the report says so.
        """
        was_refused = self.forward.failure is not None and self.forward.failure.kind is CauseKind.REFUSED
        # A call that was partly done has a result, or else a probe has seen its effect.
        has_had_effect = self.record.result is not None or self.verified
        if was_refused and self.leaves_no_effect and not has_had_effect:
            return CallOutcome.REFUSED
        return self.outcome

    @property
    def verified(self) -> bool:
        """True if the step leaves no effect, and its probe has confirmed that."""
        return self.record.evidence == "verified" and self.leaves_no_effect

    @property
    def needs_operator(self) -> bool:
        """True if the step may be in effect, and no undo is under way or has answered."""
        has_no_undo = self.record.compensation not in {CompensationStatus.PENDING, CompensationStatus.UNCLEAR}
        return self.may_be_in_effect and has_no_undo

    @property
    def is_waiting(self) -> bool:
        """True if the call was neither launched, queued nor refused, as while it waits for an approval."""
        return self.scheduling.task is None and self.outcome is None and not self.scheduling.queued

    @property
    def in_doubt(self) -> bool:
        """True if the outcome is unknown, and no response, key or probe can identify the effect."""
        has_result_ref = self.record.left_out is not None and bool(self.record.left_out.result)
        has_result = self.record.result is not None or has_result_ref
        can_be_probed = self.tool.has_exact_lookup if self.has_doubtful_answer else self.tool.probe is not None
        can_be_identified = has_result or self.tool.undoes_without_result(self.call) or can_be_probed
        return self.outcome is CallOutcome.UNKNOWN and not can_be_identified

    async def until_next_recheck(self) -> bool:
        """Wait until the next recheck or probe is due, and return whether the step's window is over then."""
        watched_since = self.record.watched_since or workflow.now()
        self.undo.watch_from(watched_since)
        elapsed = workflow.now() - watched_since
        left = self.window - elapsed

        # An effect that may only be hidden by read lag gets one recheck, at the end of the window.
        pause = left
        if self.may_land_late:
            pause = min(_RECHECK_BACKOFF.after_waiting(elapsed), left)
        await workflow.sleep(max(pause, _AT_ONCE), summary=f"late calls of step {self.no}")
        return pause == left

    def bind_to_client(self, call: StepContext, options: ClientCallOptions) -> None:
        """Connect the step with the client request that ``call`` names."""
        self.change(call=call)
        self.client_options = options

    def _change_call(self, **fields: object) -> None:
        self.change(call=self.call.model_copy(update=fields))

    def link_to_reservation(self, reservation: SagaStep) -> None:
        """Name the call's reservation in the activity's input, so that every workflow that undoes it knows that."""
        self._change_call(reservation=reservation.no)

    def hold_back(self, steps: tuple[int, ...]) -> None:
        """Name the steps that wait for this update's watch, so that every workflow that undoes them knows that."""
        self._change_call(holds_back=steps)

    def record_approval(self, answer: str) -> None:
        """Add an approval to the activity's input, from which a recovery rebuilds the audit entries."""
        self._change_call(rule=f"{self.call.rule}.{answer}")

    def start_attempt(self, attempt: int) -> None:
        """Number the next attempt at the call, from 1."""
        self._change_call(attempt=attempt)

    def count_resend(self) -> None:
        """Record that the next attempt is a resend without a key."""
        self._change_call(resends=self.call.resends + 1)

    def record_baseline(self, baseline: ProbeBaseline) -> None:
        """Record what tells the call's effect from equal ones. The next activity's input makes this durable."""
        self._change_call(baseline=baseline)

    def count_undone_part(self) -> None:
        """Record that the next attempt follows the undo of a part, so that its tool gets new keys."""
        self._change_call(undone_parts=self.call.undone_parts + 1)

    def record_inner_calls(self, keys: tuple[str, ...]) -> None:
        """Record the keys with which an undo has called declared tools."""
        self.change(inner_keys=merged_keys(self.record.inner_keys, keys))

    def record_undone_part(self) -> None:
        """Record that the undo so far has covered only a part of the call, and that the rest has had none."""
        self.undo = UndoState.begun_anew(self)
        self.stop_polling()

    def resend_for_undo(self, *, on_any_worker: bool) -> None:
        """Mark the further attempts as made only for the undo, which needs their result."""
        queue = None if on_any_worker else self.call.queue
        self._change_call(for_undo=True, queue=queue)

    def isolate_failure(self) -> None:
        """Have the executor undo only this step if it fails, and not the whole saga."""
        self.tool = replace(self.tool, optional=True)

    def adopt(self, *, queue: str | None, request: str) -> None:
        """Move a running step to the process that has sent its call again. Any further attempt runs there."""
        has_lost_process = self.client.orphaned
        self._change_call(queue=queue, request=request)
        self.client.adopt()
        self.forward.hold_caller()
        if self.forward.activity is not None and has_lost_process and self.tool.repeatable:
            # That activity may wait on the lost process's queue. Without a key, its outcome must not be made unknown.
            self.forward.activity.cancel()

    def take_over(self, earlier: SagaStep) -> None:
        """Continue from what a run before a reset knew of this call, with all that identifies its effect."""
        of_this_run = {"queue": self.call.queue, "request": self.call.request, "reservation": self.call.reservation}
        self.change(call=earlier.call.model_copy(update=of_this_run))
        self.forward = ForwardCallState.taken_over(self, earlier.record)

    def wait_for(self, pending: Pending, *, undo: bool = False) -> None:
        """Record that the call, or with ``undo`` its undo, is pending at the provider, or still is."""
        if undo:
            call = self.call.model_copy(update={"key": self.undo_key})
        else:
            self._change_call(reference=pending.reference)
            call = self.call

        awaited = pending.of_step(self.tool.name, call, workflow.now(), self.record.pending)
        self.change(pending=awaited)
        # ``of_step`` keeps the earlier deadline for the same request, so another deadline means another request.
        if self.polling is None or self.polling.pending.deadline != awaited.deadline:
            self.polling = PollSchedule(awaited)
        else:
            self.polling.refresh(awaited)

    def restrict_inner_calls(self, rules: InnerCallRules) -> None:
        """Set the rules for the declared tools that the call's code calls."""
        self.inner_rules = rules

    def stop_polling(self) -> None:
        """End the wait for a pending call or undo."""
        self.polling = None
        self.change(pending=None)

    def record_response(self, output: StepOutput) -> None:
        """Record the outcome of an attempt that got a response, or that the call is pending."""
        if output.pending is not None:
            self.wait_for(output.pending)
        failure = self._cause(output.failure.kind, output.failure.message) if output.failure else None
        self.forward.record_response(output, failure)

    def fail(self, outcome: CallOutcome, kind: CauseKind, message: str, *, not_called: bool = False) -> RollbackCause:
        """Record that the forward call returned no result, and return why.

        With ``not_called``, the tool's code did not reach the provider, so the call does not use up an approval.
        """
        cause = self._cause(kind, message)
        self.forward.fail(outcome, cause, not_called=not_called)
        return cause

    def _cause(self, kind: CauseKind, message: str) -> RollbackCause:
        # The model reads a refusal, and may need all of it.
        text = message if kind is CauseKind.REFUSED else as_one_line(message)
        return RollbackCause(kind=kind, step_no=self.no, message=f"{self.tool.name}: {text}")

    def cancel_before_call(self) -> None:
        """Record that the step was stopped before anything was sent, so that it certainly has no effect."""
        self.fail(CallOutcome.REFUSED, CauseKind.CANCELLED, "not run")

    def refuse(self, reason: str) -> None:
        """Record that the call was not made."""
        self.fail(CallOutcome.REFUSED, CauseKind.REFUSED, reason)

    def record_pending_failure(self, reason: str) -> None:
        """Record that the provider says that a pending call has failed, without an effect."""
        self.refuse(reason)
        self.forward.discard_result()
        if self.tool.undoes_by_key and self.tool.undo is not None:
            # "Unknown" makes the undo run. An undo by key can't hit another party's effect, and it closes what the user
            # could still try again, such as a declined payment.
            self.forward.revise_outcome(CallOutcome.UNKNOWN)

    def value(self) -> BaseModel:
        """The result of a step that is done, or ``Queued`` while it waits in the outbox."""
        if self.outcome is None:
            return Queued()
        return load_result(self.tool.result, self.record.result)

    def report(self) -> StepReport:
        """The step as a saga's report shows it."""
        return StepReport(
            no=self.no,
            key=self.call.step_key,
            agent=self.call.agent,
            tool=self.tool.name,
            outcome=self.reported_outcome,
            compensation=reported_compensation(self.record.compensation, has_removed_part=self.record.has_removed_part),
            undo_no=self.record.undo_no,
            queued=self.scheduling.queued and self.outcome is None,
            verified=self.verified,
            vouched_by=self.record.vouched_by,
            repeated=self.was_done_before,
            resends=self.call.resends,
        )
