"""The state of a ``SagaStep``: its stored record, and one class for each phase of its life cycle.

A step is scheduled, may claim its ``once_per`` action, makes its forward call, and may then be undone. What another
workflow needs to continue the step is in its ``record``, and nowhere else. A phase holds only what ends with this
workflow: tasks, timers, and what its caller is told. Other modules read both, and change them only through the phases'
methods. Rules that span several phases are in ``step.py``.
"""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Self

from temporalio import workflow

from countermand.saga.execution.timers import UndoRetrySchedule
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import ProbeOutput, StepOutput, UndoOutput, UndoRecheck
from countermand.saga.model.conflicts import NOT_UNDOABLE, Conflict
from countermand.saga.model.reports import CompensationStatus, PendingStep, RollbackCause
from countermand.saga.model.types import CallOutcome, JsonObject, ObjectSnapshot, ProbeAnswer


class RecordHolder:
    """Holds a step's ``record``, which is immutable, so each change replaces it."""

    def __init__(self, record: RecordedStep) -> None:
        self.record = record

    def change(self, **fields: object) -> None:
        """Give these fields of the record other values."""
        self.record = self.record.changed(**fields)


@dataclass
class SchedulingState:
    """Whether a step is queued, running or stopped.

    Attributes:
        task: The task that runs the call; None before the step is launched.
        queued: The call waits in the outbox for the commit, or did when the saga ended.
        awaits_locks: The step waits for its locks, so nothing was sent yet.
        stopped_by_rollback: The rollback stopped the call, and undoes it next.
        cancelled_by_client: The saga's client cancelled this call alone.
    """

    task: asyncio.Task[None] | None = field(default=None, repr=False)
    queued: bool = False
    awaits_locks: bool = False
    stopped_by_rollback: bool = False
    cancelled_by_client: bool = False

    @property
    def is_stopped(self) -> bool:
        """Whether the rollback or the client stopped the call."""
        return self.stopped_by_rollback or self.cancelled_by_client

    def enqueue(self) -> None:
        """Put the call in the outbox."""
        self.queued = True

    def dequeue(self) -> None:
        """Take the call out of the outbox, so that no commit makes it."""
        self.queued = False

    def start(self, task: asyncio.Task[None]) -> None:
        """Record the task that runs the call."""
        self.dequeue()
        self.task = task

    @contextmanager
    def awaiting_locks(self) -> Generator[None]:
        """Mark the step as not in flight while the block waits for its locks."""
        self.awaits_locks = True
        try:
            yield
        finally:
            self.awaits_locks = False

    def stop_for_rollback(self) -> None:
        """Allow no further attempt. The rollback decides whether to cancel a running one."""
        self.stopped_by_rollback = True

    def cancel_for_client(self) -> None:
        """Cancel the running call at its client's request."""
        self.cancelled_by_client = True
        if self.task is not None:
            self.task.cancel()


@dataclass
class OncePerState:
    """A step's claim on a business action that may happen only once.

    Attributes:
        action: The action's name; empty if the tool has no ``once_per``.
        claims: The step tried to claim the action.
        is_duplicate: The action was done before, so the call is never made: it has no effect, and is no pivot.
        is_gone: A later call has found that the step's effect no longer exists.
    """

    action: str = ""
    claims: bool = False
    is_duplicate: bool = False
    is_gone: bool = False

    def claim_unless_duplicate(self) -> None:
        """Record the attempt to claim the action. The policy skips a known duplicate, so that must never run."""
        self.claims = not self.is_duplicate

    def mark_gone(self) -> None:
        """Record that the step's result must not be reused."""
        self.is_gone = True

    def mark_duplicate(self) -> None:
        """Record that an earlier call did the action."""
        self.is_duplicate = True


@dataclass(frozen=True)
class ClientCallOptions:
    """How the client of an ``ApplicationSaga`` waits for a call. The defaults describe workflow code.

    Attributes:
        lease: How long the client may be silent before it counts as dead.
        adoptable: If the client is lost, the saga starts another, which sends the call again.
        can_finish_later: The caller can continue whenever the call ends, even if its user no longer waits.
        blocks_caller: The caller can't continue until the tool's code returns, even if the call is abandoned.
        waited_for_locks: How much of its ``lock_timeout`` the call used before it reached the saga.
    """

    lease: timedelta = timedelta()
    adoptable: bool = False
    can_finish_later: bool = True
    blocks_caller: bool = False
    waited_for_locks: timedelta = timedelta()


@dataclass
class ClientProcessState:
    """The process that sent a call and runs the tool's code.

    Attributes:
        activities_sent: How many activities of the call were scheduled on that process's task queue.
        is_unreachable: The process takes no more tasks.
        run_has_ended: The call's run waits only for the outcome of an attempt that already started.
        orphaned: The process no longer waits for the call, and no other process has sent it again.
        resume_within: While the saga is paused, how long its run has to resume.
    """

    activities_sent: int = 0
    is_unreachable: bool = False
    run_has_ended: bool = False
    orphaned: bool = False
    resume_within: timedelta | None = None

    def count_activity(self) -> None:
        """Count an activity. The process detects a lost one by the gap in these numbers."""
        self.activities_sent += 1

    def record_liveness(self, *, is_unreachable: bool) -> None:
        """Record whether the process still takes tasks, so that probes and undos don't wait for a dead one."""
        self.is_unreachable = is_unreachable

    def end_run(self) -> None:
        """Record that the current client's run ended. An orphaned call belongs to no run, and keeps waiting."""
        self.run_has_ended = not self.orphaned

    def orphan(self) -> None:
        """Record that the process is lost while the call runs."""
        self.orphaned = True

    def await_resume(self, within: timedelta | None) -> None:
        """Record that the call's run has paused for this long; or with None, that it was resumed."""
        self.resume_within = within

    def adopt(self) -> None:
        """Record that a live process sent the call again."""
        self.orphaned = False
        self.is_unreachable = False
        self.run_has_ended = False

    def end_call(self) -> None:
        """Record that the call ended, so there is nothing left to adopt."""
        self.orphaned = False


_OF_CALL = (
    *("outcome", "result", "left_out", "answer", "ended", "snapshot"),
    *("stray_attempt", "lost_attempt", "partly_done", "is_late", "is_pause"),
)
"""The fields of a record that say what its call has done."""


@dataclass
class ForwardCallState:
    """Records what the attempts at a call, and its probes, have found.

    Attributes:
        is_open: The call runs, or is pending at its provider. Its record says ``UNKNOWN`` meanwhile.
        activity: The latest activity of the call; None if none was scheduled.
        failure: What its caller is told.
        completed_by: Who reported the outcome, for the audit log.
        had_request_in_transit: Some attempt got neither a response nor a rejection, even if it was ruled out since.
        not_called: The call was refused before it reached its provider, and is made again when its run resumes.
        has_paused: That is because its run has paused, as at a question of its tool.
        probe_unavailable: The latest probe failed, but a later one may succeed.
        recovery: What reports show while forward recovery waits for a fault to pass.
        releases_caller: The recovery outlasted its caller's deadline, and pauses in the background.
    """

    _step: RecordHolder = field(repr=False)
    is_open: bool = False
    activity: asyncio.Task[StepOutput] | None = field(default=None, repr=False)
    failure: RollbackCause | None = None
    completed_by: str = "executor"
    had_request_in_transit: bool = False
    not_called: bool = False
    has_paused: bool = False
    probe_unavailable: bool = False
    recovery: PendingStep | None = None
    releases_caller: bool = False

    @classmethod
    def ended(cls, step: RecordHolder) -> Self:
        """The state of a call that another workflow or run has made."""
        return cls(step, has_paused=step.record.is_pause)

    @classmethod
    def taken_over(cls, step: RecordHolder, earlier: RecordedStep) -> Self:
        """Give a step what a run before a reset has recorded of its call, and return the state of that call."""
        step.change(**{name: getattr(earlier, name) for name in _OF_CALL})
        return cls.ended(step)

    # Attempts.

    def record_snapshot(self, snapshot: ObjectSnapshot | None) -> None:
        """Keep the newest snapshot. A response without one leaves the earlier one in place."""
        if snapshot is not None:
            self._step.change(snapshot=snapshot)

    def start_activity(self, activity: asyncio.Task[StepOutput]) -> None:
        """Record the activity of the current attempt."""
        self.activity = activity

    def record_unanswered_attempt(self) -> None:
        """Record that a request may still reach the provider."""
        self._step.change(stray_attempt=True)

    def record_answer(self, answer: str) -> None:
        """Keep the newest answer. An attempt without one leaves the earlier one in place."""
        if answer:
            self._step.change(answer=answer)

    def record_request_in_transit(self, *, is_lost: bool) -> None:
        """Record that an unanswered attempt was not rejected, and whether its worker went silent."""
        self.had_request_in_transit = True
        if is_lost:
            self._step.change(lost_attempt=True)

    def record_partial_effect(self) -> None:
        """Record that a probe has found only a part of the effect, whose rest may still land."""
        # The probe sees what the call has done, so it can also tell when that is gone.
        self._step.change(partly_done=True, answer="")

    def rule_out_late_request(self) -> None:
        """Record that no unanswered request can arrive any more."""
        self._step.change(stray_attempt=False, lost_attempt=False, partly_done=False)

    def record_response(self, output: StepOutput, failure: RollbackCause | None) -> None:
        """Record an attempt's response. ``failure`` describes ``output.failure``, if there is one."""
        self._step.change(result=output.result)
        self.record_snapshot(output.snapshot)
        if output.pending is not None:
            return
        if output.failure is None:
            self._end(CallOutcome.DONE, ended=workflow.now())
            return
        # The refusal of a retry says nothing about an earlier attempt that got no response.
        outcome = CallOutcome.UNKNOWN if self._step.record.stray_attempt else output.failure.outcome
        self._end(outcome, partly_done=output.failure.partly_done)
        self.failure = failure

    # Probes.

    def start_probe(self) -> None:
        """Forget the failure of the previous probe."""
        self.probe_unavailable = False

    def record_probe(self, output: ProbeOutput) -> None:
        """Keep the result that a probe found. The caller decides what that means for the outcome."""
        if output.answer is ProbeAnswer.LANDED:
            self._step.change(result=output.result)
            self.record_snapshot(output.snapshot)

    def record_probe_failure(self, *, is_transient: bool) -> None:
        """Record that a probe raised an error."""
        self.probe_unavailable = is_transient

    # Forward recovery.

    def announce_recovery(self, recovery: PendingStep) -> None:
        """Show the call as pending in the saga's reports."""
        self.recovery = recovery

    def clear_recovery(self) -> None:
        """Stop showing the call as pending."""
        self.recovery = None

    @contextmanager
    def pausing(self, *, in_background: bool) -> Generator[None]:
        """Surround a pause between attempts. In the background, the caller need not wait for its end."""
        self.releases_caller = in_background
        try:
            yield
        finally:
            self.hold_caller()

    def hold_caller(self) -> None:
        """Have the caller wait for the next attempt."""
        self.releases_caller = False

    # Outcomes.

    def succeed(self, result: JsonObject | None) -> None:
        """Record that the call took effect, and that its caller can continue with this result."""
        self._end(CallOutcome.DONE, result=result, ended=workflow.now())
        self.failure = None

    def succeed_late(self) -> None:
        """Record that a call took effect after all. The failure that the caller saw stays."""
        self._end(CallOutcome.DONE, is_late=True)

    def fail(self, outcome: CallOutcome, failure: RollbackCause, *, not_called: bool) -> None:
        """Record that the call returned no result."""
        self._end(outcome)
        self.failure = failure
        if not_called:
            self.not_called = True
        if outcome is CallOutcome.UNKNOWN:
            self.record_unanswered_attempt()

    def revise_outcome(self, outcome: CallOutcome) -> None:
        """Correct the outcome by later evidence. The failure that the caller saw stays."""
        self._end(outcome)

    def reopen(self) -> None:
        """Clear the outcome, because the call turned out to be pending at its provider."""
        self._step.change(outcome=CallOutcome.UNKNOWN, is_pause=False)
        self.is_open = True
        self.failure = None

    def _end(self, outcome: CallOutcome, **fields: object) -> None:
        self._step.change(outcome=outcome, is_pause=self.has_paused and outcome is CallOutcome.REFUSED, **fields)
        self.is_open = False

    def attribute_to(self, actor: str) -> None:
        """Record that a webhook or an operator reported the outcome."""
        self.completed_by = actor

    def discard_result(self) -> None:
        """Forget a result that the provider has taken back."""
        self._step.change(result=None)

    def discard_partial_result(self) -> None:
        """Track only the unconfirmed rest of a call whose confirmed part was undone."""
        self.discard_result()
        self.record_unanswered_attempt()


_OF_UNDO = (
    *("compensation", "undo_no", "message", "evidence", "unclear_answer", "check", "watched_since", "conflict"),
    *("has_removed_part", "is_settled", "is_conflict_accepted", "is_given_up", "vouched_by"),
)
"""The fields of a record that say what its undo has done. Its key and its late request concern the next undo too."""


@dataclass
class UndoState:
    """Records the progress of a step's undo, and an operator's decisions about it.

    Attributes:
        has_failed: The latest attempt has failed, and no other has started.
        retries: The schedule of the undo's retries in the background, while they last.
        is_allowed: The tool's ``undoable`` has said yes, and no undo of the saga has had to wait since.
        is_forced: An operator has overruled its no.
    """

    _step: RecordHolder = field(repr=False)
    has_failed: bool = False
    retries: UndoRetrySchedule | None = None
    is_allowed: bool = False
    is_forced: bool = False

    @classmethod
    def begun_anew(cls, step: RecordHolder) -> Self:
        """Clear what a step's undo has done so far, and return the state of an undo that has not begun."""
        step.change(**{name: RecordedStep.model_fields[name].default for name in _OF_UNDO})
        return cls(step)

    @property
    def holds_saga(self) -> bool:
        """Whether the tool's ``undoable`` has objected, and no operator has decided how to continue."""
        record = self._step.record
        is_undecided = record.compensation is CompensationStatus.FAILED and not record.is_conflict_accepted
        return is_undecided and record.conflict == NOT_UNDOABLE

    # Whether the undo runs.

    def schedule(self) -> None:
        """Make the undo due. For an irreversible step, this makes its probe due."""
        self._step.change(compensation=CompensationStatus.PENDING)

    def reset(self) -> None:
        """Record that no undo is due or done."""
        self._step.change(compensation=CompensationStatus.NONE, evidence="returned", unclear_answer="", conflict=None)

    def allow(self) -> None:
        """Record that the tool's ``undoable`` has said yes."""
        self.is_allowed = True

    def ask_again(self) -> None:
        """Record that this answer may be out of date."""
        self.is_allowed = False

    def keep_effect(self) -> None:
        """Exempt the step from the rollback."""
        self._step.change(is_settled=True)

    def assign_number(self, no: int) -> None:
        """Record the undo's position in the rollback."""
        self._step.change(undo_no=no)

    # Attempts.

    async def next_retry(self, limit: timedelta) -> int:
        """Wait for the next attempt in the background, and return its number. ``limit`` counts from the first."""
        self.retries = self.retries or UndoRetrySchedule(limit)
        return await self.retries.next_attempt()

    def stop_retries(self) -> None:
        """Drop the schedule, so that later retries start with a new limit."""
        self.retries = None

    def start_attempt(self) -> None:
        """Forget what the previous attempt found."""
        self.has_failed = False
        self._step.change(evidence="returned", conflict=None)

    def record_unanswered_attempt(self, lands_until: datetime) -> None:
        """Record that a request may still reach the provider, even after a retry has succeeded."""
        self._step.change(undo_lands_until=max(lands_until, self._step.record.undo_lands_until or lands_until))

    def finish(self, undone: UndoOutput) -> None:
        """Record that the undo has ended without an error."""
        self.has_failed = False
        status = undone.status_after(self._step.record.check)
        self._step.change(compensation=status, evidence=undone.evidence, unclear_answer=undone.unclear_answer)

    def record_removed_part(self, *, is_removed: bool) -> None:
        """Record whether the undo so far has removed the known part of a failed call."""
        self._step.change(has_removed_part=is_removed)

    def fail(self, error: str, *, may_retry: bool = False, conflict: Conflict | None = None) -> None:
        """Record a failed attempt. Without ``may_retry``, the step needs an operator."""
        self.has_failed = True
        status = CompensationStatus.PENDING if may_retry else CompensationStatus.FAILED
        self._step.change(compensation=status, message=error, conflict=conflict or self._step.record.conflict)

    def revert(self, error: str) -> None:
        """Record that the provider failed an undo after accepting it. A retry then gets a new key."""
        self.fail(error)
        self._step.change(failed_undo=workflow.now())

    def give_up(self) -> None:
        """End all retries, probes and rechecks, and leave the step to an operator."""
        self._step.change(compensation=CompensationStatus.FAILED)

    # Late effects.

    def watch_from(self, start: datetime | None) -> None:
        """Start the watch for a late effect at this time. None means that no later probe could find one."""
        self._step.change(watched_since=start)

    def start_recheck(self, *, is_last: bool) -> None:
        """Make the undo due again, to look for an effect that arrived since.

        The undo gets a new key only if no earlier undo may have had an effect; see ``SagaStep.undo_key``.
        """
        record = self._step.record
        no = record.check.no + 1 if record.check else 1
        was_undone = record.compensation in {CompensationStatus.DONE, CompensationStatus.UNCLEAR}
        if was_undone:
            key_suffix = record.check.key_suffix if record.check else ""
        else:
            # The last key has no number. A recovery that missed some rechecks counts from too low a number, and its
            # last recheck must not get a key that was used before.
            key_suffix = ":again" if is_last else f":again:{no}"
        check = UndoRecheck(
            no=no, is_last=is_last, was_undone=was_undone, key_suffix=key_suffix, unclear_answer=record.unclear_answer
        )
        self._step.change(check=check)
        self.schedule()

    # Operators' decisions.

    def force(self) -> None:
        """Let the undo run without asking the tool's ``undoable``."""
        self.is_forced = True

    def withdraw_objection(self) -> None:
        """Make the undo due again after ``undoable`` has said no."""
        self._step.change(conflict=None, message="")
        self.schedule()

    def accept_conflict(self) -> None:
        """Let the other party's change stay."""
        self._step.change(is_conflict_accepted=True)

    def leave(self) -> None:
        """Let the effect stay, although the saga should not have it."""
        self._step.change(is_given_up=True)

    def resolve_manually(self, operator: str, *, is_verified: bool) -> None:
        """Record that an operator removed the effect, and whether a probe confirms that."""
        self.finish(UndoOutput(effective=True, evidence="verified" if is_verified else "returned"))
        self._step.change(vouched_by=operator)
