"""A step: one tool call of a saga, and its row in the ledger."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Self

from pydantic import BaseModel
from temporalio import workflow

from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.activity_inputs import Check, Evidence, StepOutput
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.in_workflow import wait_until
from countermand.saga.model.pending import Delivery, Pending
from countermand.saga.model.reports import (
    Cause,
    CauseKind,
    Compensation,
    PendingStep,
    Residual,
    ResidualStatus,
    StepReport,
)
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, JsonObject, LeftOut, Outcome, Snapshot, StepContext
from countermand.saga.model.values import load
from countermand.saga.model.wording import as_one_line, as_time

_CHECKS = 60
"""Pauses grow to at most 1/60 of the wait. A check adds 11 events, so no wait adds 1,000 to the history."""

_WAIT_EVENTS, _WAIT_BYTES = 5_000, 5_000_000
"""Pauses grow tenfold whenever the history has grown by this much, which leaves it room for the undos."""

_SHORTEST_PAUSE, _LONGEST_PAUSE = timedelta(seconds=0.5), timedelta(minutes=5)

_FIRST_CHECK_AFTER = timedelta(seconds=5)
"""Each later check doubles the time of the watch: a five-minute watch has seven, and one of a day has sixteen."""

_AT_ONCE = timedelta(milliseconds=1)

_HEALING_EVENTS, _HEALING_BYTES = 4_000, 4_000_000
"""Pauses double whenever the history has grown by this much, which keeps it within Temporal's limits."""


# When a pending call or undo is checked next. Between checks, its workflow has only a timer.


@dataclass
class Wait:
    """The state of a step's wait for a call or undo that is pending at its provider.

    Attributes:
        listening: A completion is accepted now. False during a check, whose answer it could contradict.
        hinted: The next check is due now.
        overdue: The latest check began after the deadline.
    """

    pending: PendingStep
    listening: bool = False
    hinted: bool = False
    overdue: bool = False
    delivery: Delivery | None = None
    _pause: timedelta = timedelta()
    _longest_pause: timedelta = timedelta()

    async def until_due(self, *, polls: bool = True, interrupted: Callable[[], bool] = lambda: False) -> None:
        """Wait for the next check, the deadline, a hint or a completion."""
        info, left = workflow.info(), self.pending.deadline - workflow.now()
        self._longest_pause = max(self._longest_pause, left / _CHECKS)
        self._pause = max(self.pending.poll_after, min(2 * self._pause, self._longest_pause))
        growth = max(info.get_current_history_length() // _WAIT_EVENTS, info.get_current_history_size() // _WAIT_BYTES)
        self.listening = True
        try:
            await wait_until(
                lambda: self.hinted or self.delivery is not None or interrupted(),
                within=min(self._pause * 10 ** min(growth, 3), left) if polls else left,
                summary=f"step {self.pending.step_no} is pending",
            )
        finally:
            self.listening = self.hinted = False
        self.overdue = workflow.now() >= self.pending.deadline


# When an unavailable undo is tried again in the background.
#
# The pauses are timers of the workflow, not Temporal's retries: so a report has the latest error, and an operator's
# decision need not cancel an activity.


@dataclass
class Healing:
    """Schedules the background retries of one undo, with backoff, for up to ``limit``."""

    limit: timedelta
    began: datetime = field(default_factory=workflow.now)
    attempts: int = 0
    retry_after: timedelta | None = None

    @property
    def is_over(self) -> bool:
        """Whether the time for further attempts has passed."""
        return workflow.now() - self.began >= self.limit

    async def next_attempt(self) -> int:
        """Wait until the next attempt is due, and return its number."""
        if self.attempts:
            info, elapsed = workflow.info(), workflow.now() - self.began
            growth = max(
                info.get_current_history_length() // _HEALING_EVENTS, info.get_current_history_size() // _HEALING_BYTES
            )
            pause = max(min(elapsed / 2, _LONGEST_PAUSE) * 2**growth, self.retry_after or timedelta())
            await workflow.sleep(max(_SHORTEST_PAUSE, min(pause, self.limit - elapsed)))
        self.attempts += 1
        return self.attempts


@dataclass(eq=False)
class Step:
    """One tool call: its arguments, its outcome, and the state of its undo.

    Attributes:
        snapshot: What the saga has read of the call's object.
        conflict: What its latest undo has left alone.
        is_conceded: An operator has decided that the other change in that conflict stands.
        vouched_by: The operator on whose word its effect counts as gone.
        locking: The step waits for its locks, so nothing was sent yet.
        waited_for_locks: How much of its ``lock_timeout`` it has used before it has reached the saga.
        not_called: It was refused before it reached its provider, and is made again when its run is resumed.
        stopped: The rollback has stopped the call, and undoes it next.
        withdrawn: Its client has stopped this call alone.
        healing: The schedule of its undo's background retries, while they go on.
        check: The latest check that has begun since its undo.
        watched_since: When the wait for an effect that comes late, or is hidden, began.
        failed_undo: The time of an earlier undo that the provider later reverted.
        left_out: The digests of arguments and result, where the step was handed over without them.
        stray_attempt: An attempt ended without an answer, so it may still take effect, whatever later ones return.
        probe_unavailable: Its latest probe failed, but a later one may get an answer.
        evidence: What its latest undo has shown.
        partly_done: The tool has reported that the call had only a part of its effect.
        caller_gone: The process that made the call takes no more work.
        lease: How long that process may be silent before it counts as dead.
        sendings: How many activities its call has had on the queue of that process.
        adoptable: If that process is lost, another one sends the call again.
        orphaned: That process is lost, and no other has sent the call yet.
        attempts: The activity of its forward call.
        wait: Set while the call or its undo is pending.
        completed_by: Who reported the call's outcome, for the audit log.
        queued: The call is in the outbox, or was when the saga ended.
        action: With ``once_per``, the name of its business action.
        claims: The step has tried to claim that action.
        repeated: The action was done before, so its call is never made: it has no effect, and is no pivot.
        stays: It is done, and its saga keeps its finished calls: it is neither undone nor a residual.
        task: The task that runs the call; None before it is launched.
    """

    tool: AnyTool
    call: StepContext
    args: JsonObject
    outcome: Outcome | None = None
    result: JsonObject | None = None
    snapshot: Snapshot | None = None
    conflict: Conflict | None = None
    is_conceded: bool = False
    vouched_by: str = ""
    failure: Cause | None = None
    compensation: Compensation = Compensation.NONE
    check: Check | None = None
    watched_since: datetime | None = None
    undo_no: int | None = None
    undo_error: str = ""
    healing: Healing | None = None
    locking: bool = False
    waited_for_locks: timedelta = timedelta()
    not_called: bool = False
    stopped: bool = False
    withdrawn: bool = False
    failed_undo: datetime | None = None
    left_out: LeftOut | None = None
    stray_attempt: bool = False
    probe_unavailable: bool = False
    evidence: Evidence = "returned"
    partly_done: bool = False
    caller_gone: bool = False
    lease: timedelta = timedelta()
    sendings: int = 0
    adoptable: bool = False
    orphaned: bool = False
    attempts: "asyncio.Task[StepOutput] | None" = field(default=None, repr=False)
    wait: Wait | None = None
    completed_by: str = "executor"
    queued: bool = False
    action: str = ""
    claims: bool = False
    repeated: bool = False
    stays: bool = False
    task: asyncio.Task[None] | None = field(default=None, repr=False)

    @classmethod
    def of(cls, recorded: RecordedStep, tools: Toolset) -> Self:
        """Rebuild a step of another workflow or run from its recorded form.

        Raises:
            ToolMissing: The step's tool is not in ``tools``.
        """
        return cls(
            tool=tools.named(recorded.tool),
            call=recorded.call,
            args=recorded.args,
            outcome=recorded.outcome,
            result=recorded.result,
            snapshot=recorded.snapshot,
            conflict=recorded.conflict,
            vouched_by=recorded.vouched_by,
            compensation=recorded.compensation,
            evidence=recorded.evidence,
            check=recorded.check,
            watched_since=recorded.watched_since,
            undo_no=recorded.undo_no,
            undo_error=recorded.message,
            failed_undo=recorded.failed_undo,
            left_out=recorded.left_out,
            stray_attempt=recorded.stray_attempt,
            partly_done=recorded.partly_done,
            wait=Wait(recorded.pending) if recorded.pending and recorded.pending.undo else None,
        )

    def recorded(self) -> RecordedStep:
        """Return the step in serializable form, for the record or for another workflow."""
        return RecordedStep(
            tool=self.tool.name,
            call=self.call,
            args=self.args,
            outcome=self.outcome or Outcome.UNKNOWN,
            result=self.result,
            snapshot=self.snapshot,
            vouched_by=self.vouched_by,
            conflict=self.conflict,
            compensation=self.compensation,
            undo_no=self.undo_no,
            evidence=self.evidence,
            check=self.check,
            watched_since=self.watched_since,
            message=self.undo_error,
            failed_undo=self.failed_undo,
            left_out=self.left_out,
            stray_attempt=self.stray_attempt,
            partly_done=self.partly_done,
            pending=self.wait.pending if self.wait else None,
        )

    @property
    def no(self) -> int:
        """The step's number, from 1."""
        return self.call.step_no

    @property
    def summary(self) -> str:
        """What Temporal's web UI shows for the call."""
        return f"step {self.no}" + (f", chosen by {self.call.agent}" if self.call.agent else "")

    @property
    def undo_key(self) -> str:
        """The undo's idempotency key.

        It changes only where an earlier undo found nothing or was reverted, since a provider would repeat that answer.
        After an undo that had its effect, another key could refund twice.
        """
        key = f"{self.call.step_key}:undo" + (self.check.key_suffix if self.check else "")
        return f"{key}:{self.failed_undo.isoformat()}" if self.failed_undo else key

    @property
    def irreversible(self) -> bool:
        """Whether the step can't be undone."""
        return self.tool.effect is Effect.IRREVERSIBLE and not self.repeated

    @property
    def was_done_before(self) -> bool:
        """Whether the step reused the result of an earlier call (``once_per``)."""
        return self.repeated and self.outcome is Outcome.DONE

    @property
    def may_be_in_effect(self) -> bool:
        """True if the call may have taken effect and has not been undone."""
        return (
            self.tool.effect is not Effect.READ
            and not self.repeated
            and self.outcome is not Outcome.REFUSED
            and self.compensation not in {Compensation.DONE, Compensation.NOOP}
        )

    @property
    def was_undone(self) -> bool:
        """True if its undo, or one of the checks since, has had an effect."""
        return self.compensation is Compensation.DONE or (self.check is not None and self.check.was_undone)

    @property
    def may_land_late(self) -> bool:
        """True if an attempt got no answer, and nothing but time can show that it will not take effect."""
        if not self.stray_attempt or self.tool.fenced:
            return False
        if self.tool.repeatable or self.tool.undoes_by_key:
            return True
        if self.outcome is not Outcome.UNKNOWN:
            return False
        if self.check is not None and not self.tool.guarantees.single_write:
            # A client that gets no answer may send its request again, so a late one need not be the only one.
            return True
        # It had one attempt. If that was found, no other can arrive.
        return not self.was_undone

    @property
    def window(self) -> timedelta:
        """For how long finding no effect proves nothing."""
        return self.tool.late_window if self.may_land_late else self.tool.lag_window

    @property
    def awaits_check(self) -> bool:
        """True if the step was undone, but an attempt may still arrive, or its effect may not be visible yet."""
        if self.compensation not in {Compensation.DONE, Compensation.NOOP}:
            return False
        if self.check is not None and self.check.is_last:
            return False
        return self.may_land_late or self.evidence == "doubtful"

    @property
    def is_being_checked(self) -> bool:
        """True if the undo that is under way is a check."""
        return self.check is not None and self.compensation is Compensation.PENDING

    @property
    def is_watched(self) -> bool:
        """True if no effect is known to remain, and the saga only looks out for a late request."""
        if self.irreversible:
            return self.compensation is Compensation.PENDING and self.watched_since is not None and not self.healing
        return self.may_land_late and self.wait is None and (self.awaits_check or self.is_being_checked)

    @property
    def can_be_checked_inline(self) -> bool:
        """Whether a saga that continues waits for the step's checks: for minutes only if its tool declares them."""
        return not self.may_land_late or self.tool.guarantees.late_calls_within is not None

    @property
    def is_retried(self) -> bool:
        """True if its undo or probe is under way, other than as a look for a late request that has not failed."""
        if self.compensation is not Compensation.PENDING or self.wait is not None:
            return False
        return not self.is_watched or (self.healing is not None and self.healing.attempts > 1)

    @property
    def leaves_no_effect(self) -> bool:
        """True if the step is known to have no effect, now or later."""
        return not self.may_be_in_effect and not self.awaits_check

    @property
    def is_finished(self) -> bool:
        """True if the call is known to have had its effect, and no undo has begun."""
        return self.may_be_in_effect and self.outcome is Outcome.DONE and self.compensation is Compensation.NONE

    @property
    def is_residual(self) -> bool:
        """True if the step may have an effect that its saga's rollback should have removed."""
        return not (self.leaves_no_effect or self.stays)

    @property
    def reported_outcome(self) -> Outcome | None:
        """The outcome for a report. A refusal that was only presumed is certain once a precautionary undo has run."""
        was_refused = self.failure is not None and self.failure.kind is CauseKind.REFUSED
        # A call that was partly done has a result, or else a probe has seen its effect.
        has_had_effect = self.result is not None or self.verified
        if was_refused and self.leaves_no_effect and not has_had_effect:
            return Outcome.REFUSED
        return self.outcome

    @property
    def verified(self) -> bool:
        """True if the step is settled, and its probe no longer finds the effect."""
        return self.evidence == "verified" and self.leaves_no_effect

    @property
    def needs_person(self) -> bool:
        """True if the step may be in effect, and no undo is under way."""
        return self.may_be_in_effect and self.compensation is not Compensation.PENDING

    @property
    def is_waiting(self) -> bool:
        """True if the call was neither launched, queued nor refused."""
        return self.task is None and self.outcome is None and not self.queued

    @property
    def in_doubt(self) -> bool:
        """True if the outcome is unknown, and no answer, key or probe can identify the effect: a person decides."""
        answered = self.result is not None or bool(self.left_out and self.left_out.result)
        identified = answered or self.tool.undoes_without_result(self.call) or self.tool.probe is not None
        return self.outcome is Outcome.UNKNOWN and not identified

    async def until_next_check(self) -> bool:
        """Wait until the next look for a late effect is due, and return whether the step's window is over then."""
        self.watched_since = self.watched_since or workflow.now()
        elapsed = workflow.now() - self.watched_since
        left = self.window - elapsed
        # An effect that is only hidden is looked for once, at the end.
        pause = min(max(elapsed, _FIRST_CHECK_AFTER), left) if self.may_land_late else left
        await workflow.sleep(max(pause, _AT_ONCE), summary=f"late calls of step {self.no}")
        return pause == left

    def begin_check(self, *, is_last: bool) -> None:
        """Make the step's undo due again. It gets a new key only if no undo has had an effect; see ``undo_key``."""
        no = self.check.no + 1 if self.check else 1
        was_undone = self.compensation is Compensation.DONE
        if was_undone:
            key_suffix = self.check.key_suffix if self.check else ""
        else:
            # The last key has no number, so a recovery that has missed some checks can't end on a used one.
            key_suffix = ":again" if is_last else f":again:{no}"
        self.check = Check(no=no, is_last=is_last, was_undone=was_undone, key_suffix=key_suffix)
        self.compensation = Compensation.PENDING

    def adopt(self, *, queue: str | None, request: str) -> None:
        """Move an orphaned step to another process, which repeats the call if that is safe."""
        self.call, self.orphaned = self.call.model_copy(update={"queue": queue, "request": request}), False
        if self.attempts is not None and self.tool.repeatable:
            self.attempts.cancel()

    def wait_for(self, pending: Pending, *, undo: bool = False) -> None:
        """Record that the call, or its undo, is pending, or still is."""
        if not undo:
            self.call = self.call.model_copy(update={"reference": pending.reference})
        call = self.call.model_copy(update={"key": self.undo_key}) if undo else self.call
        awaited = pending.of_step(self.tool.name, call, workflow.now(), self.wait.pending if self.wait else None)
        if self.wait is None or self.wait.pending.deadline != awaited.deadline:
            self.wait = Wait(awaited)
        self.wait.pending = awaited

    def fail(self, outcome: Outcome, kind: CauseKind, message: str) -> Cause:
        """Record that the forward call returned no result, and return why."""
        self.outcome = outcome
        self.stray_attempt |= outcome is Outcome.UNKNOWN
        # The model reads a refusal, and may need all of it.
        text = message if kind is CauseKind.REFUSED else as_one_line(message)
        self.failure = Cause(kind=kind, step_no=self.no, message=f"{self.tool.name}: {text}")
        return self.failure

    def refuse(self, reason: str) -> None:
        """Record that the call was not made."""
        self.fail(Outcome.REFUSED, CauseKind.REFUSED, reason)

    def value(self) -> BaseModel:
        """The result of a step that is done."""
        return load(self.tool.result, self.result)

    def report(self) -> StepReport:
        """The step as a saga's report shows it."""
        return StepReport(
            no=self.no,
            key=self.call.step_key,
            agent=self.call.agent,
            tool=self.tool.name,
            outcome=self.reported_outcome,
            compensation=self.compensation,
            undo_no=self.undo_no,
            queued=self.queued and self.outcome is None,
            verified=self.verified,
            vouched_by=self.vouched_by,
            repeated=self.was_done_before,
        )

    def residual(self, waits_for: "Step | None" = None) -> Residual:
        """Describe the step's remaining effect as a ``Residual``. ``waits_for`` is the step that blocks its undo."""
        if self.is_watched:
            return self._watching()
        if self.conflict is not None and self.compensation is not Compensation.PENDING and not self.leaves_no_effect:
            return self._in_conflict()
        return self._not_undone(waits_for)

    def _not_undone(self, waits_for: "Step | None") -> Residual:
        name = self.tool.name
        undo = self.tool.undo_name
        error = as_one_line(self.undo_error)
        pending = self.compensation is Compensation.PENDING
        if self.in_doubt:
            status = ResidualStatus.IN_DOUBT
            message = f"{name} is in doubt: it may have had its effect, and no key or probe can tell"
        elif pending and self.irreversible:
            status, message = ResidualStatus.RETRYING, f"{name} may have had its effect, and is probed again"
        elif pending and self.wait is not None:
            status, message = ResidualStatus.PENDING, str(self.wait.pending)
        elif self.awaits_check or self.is_being_checked:
            status = ResidualStatus.SECOND_CHECK
            message = f"{name} will be checked again, because its effect was not found yet"
        elif waits_for is not None:
            status = ResidualStatus.WAITING
            until = "is known to have no effect" if waits_for.irreversible else "is undone"
            message = f"{undo} waits until step {waits_for.no} ({waits_for.tool.name}) {until}"
        elif pending:
            status = ResidualStatus.RETRYING
            message = f"{undo} is being retried: {error}" if error else f"{undo} is under way"
        elif error:
            status, message = ResidualStatus.FAILED, f"{undo} failed: {error}"
        elif self.outcome is Outcome.UNKNOWN:
            status, message = ResidualStatus.IN_DOUBT, f"{name} may have had its effect"
        else:
            status, message = ResidualStatus.IN_EFFECT, f"{name} had its effect"
        return Residual(step_no=self.no, key=self.call.step_key, tool=name, message=message, status=status)

    def _in_conflict(self) -> Residual:
        if self.is_conceded:
            status = ResidualStatus.IN_EFFECT
            what = "gave way to a later change"
        elif self.outcome is Outcome.UNKNOWN:
            status = ResidualStatus.IN_DOUBT
            what = "is in doubt"
        else:
            status = ResidualStatus.CONFLICT
            what = "is in conflict with a later change"
        return Residual(
            step_no=self.no,
            key=self.call.step_key,
            tool=self.tool.name,
            message=f"{self.tool.name} {what}: {as_one_line(self.undo_error)}",
            status=status,
            conflict=self.conflict,
        )

    def _watching(self) -> Residual:
        ends = self.watched_since + self.window if self.watched_since else None
        until = f" until {as_time(ends)}" if ends else ""
        checked_before = self.check is not None and (self.check.no > 1 or not self.is_being_checked)
        return Residual(
            step_no=self.no,
            key=self.call.step_key,
            tool=self.tool.name,
            message=f"{self.tool.name} got no answer, so we are still watching for a late request{until}",
            status=ResidualStatus.WATCHING,
            watched_until=ends,
            checked=checked_before or self.irreversible,
        )
