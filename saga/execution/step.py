"""A step: one tool call of a saga, and its row in the ledger.

A step has an ``outcome`` for its call, and a ``compensation`` for its undo. Most of this module answers one question
from those two: can the call still be in effect? That is hard only if an attempt got no answer::

    0 s     charge(5) times out           the outcome is unknown, and the step has a *stray attempt*
    1 s     the undo finds no charge      that proves nothing yet, so the step is *watched*
    6 s     check 1 finds no charge       a *check* repeats the undo
    9 s     the stray request lands
    11 s    check 2 refunds the charge
    5 min   the last check                the *window* is over, and the step leaves no effect

Watches and checks serve tools whose provider accepts a call after its undo. A *fenced* tool's provider rejects it.

A call or an undo is *pending* if its provider has accepted it and finishes it later, as a bank does with a transfer.
The step then has a ``wait``. ``Compensation.PENDING`` means more: any undo that is due, and has not ended yet.
"""

import asyncio
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Self

from pydantic import BaseModel
from temporalio import workflow

from countermand.saga.execution.timers import BackgroundRetries, Wait
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.activity_inputs import Check, Evidence, StepOutput
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.keys import undo_key_of
from countermand.saga.model.pending import Pending
from countermand.saga.model.reports import (
    Cause,
    CauseKind,
    Compensation,
    PendingStep,
    Residual,
    ResidualStatus,
    StepReport,
)
from countermand.saga.model.tool import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, JsonObject, LeftOut, Outcome, Snapshot, StepContext
from countermand.saga.model.values import load
from countermand.saga.model.wording import as_one_line, as_time

_FIRST_CHECK_AFTER = timedelta(seconds=5)
"""Each later check doubles the time of the watch: a five-minute watch has seven, and one of a day has sixteen."""

_AT_ONCE = timedelta(milliseconds=1)


@dataclass(eq=False)
class Step:
    """One tool call: its arguments, its outcome, and the state of its undo. Steps are compared by identity."""

    tool: ToolSpec
    call: StepContext
    args: JsonObject
    left_out: LeftOut | None = None
    """The digests of arguments and result, if these were too large to be handed over from another workflow."""

    # Before the call.

    task: asyncio.Task[None] | None = field(default=None, repr=False)
    """The task that runs the call; None before the step is launched."""
    queued: bool = False
    """The call is in the outbox, where it waits for the commit, or was there when the saga ended."""
    locking: bool = False
    """The step waits for its locks, so nothing was sent yet."""
    waited_for_locks: timedelta = timedelta()
    """How much of its ``lock_timeout`` the call has used in its own process, before it reached the saga."""

    # With ``once_per``.

    action: str = ""
    """The name of the business action that may happen only once."""
    claims: bool = False
    """The step has tried to claim that action."""
    repeated: bool = False
    """The action was done before, so the call is never made: it has no effect, and is no pivot."""

    # The call.

    activity: "asyncio.Task[StepOutput] | None" = field(default=None, repr=False)
    """The latest activity of the call; None if none was scheduled."""
    outcome: Outcome | None = None
    result: JsonObject | None = None
    failure: Cause | None = None
    snapshot: Snapshot | None = None
    """What the saga has read of the object that the call changes."""
    wait: Wait | None = None
    """Set while the call or its undo is pending at the provider."""
    recovery: PendingStep | None = None
    """Set while the call is being recovered from a fault that does not pass at once."""
    can_finish_later: bool = True
    """The code that waits for the call can continue whenever the call ends, even if its user no longer waits."""
    blocks_caller: bool = False
    """The caller can't continue until the tool's code returns, even if the call is given up."""
    releases_caller: bool = False
    """The recovery has outlasted its caller's deadline, and pauses in the background."""
    completed_by: str = "executor"
    """Who reported the call's outcome, for the audit log."""
    stray_attempt: bool = False
    """An attempt ended without an answer, so it may still take effect, whatever later attempts return."""
    partly_done: bool = False
    """The tool has reported that the call had only a part of its effect."""
    not_called: bool = False
    """The call was refused before it reached its provider, and is made again when its run is resumed."""
    probe_unavailable: bool = False
    """The latest probe failed, but a later probe may get an answer."""
    stopped: bool = False
    """The rollback has stopped the call, and undoes it next."""
    withdrawn: bool = False
    """The saga's client has stopped this call alone."""

    # If the tool's code runs in the process that has sent the call.

    lease: timedelta = timedelta()
    """How long that process may be silent before it counts as dead."""
    sendings: int = 0
    """How many activities the call has had on the queue of that process."""
    caller_gone: bool = False
    """That process takes no more work."""
    caller_left: bool = False
    """The call's run has ended, and waits only to learn the outcome of an attempt that has begun."""
    adoptable: bool = False
    """If that process is lost, the saga itself starts another run, which sends the call again."""
    orphaned: bool = False
    """That process no longer waits for the call, and no other process has sent it yet."""

    # The undo.

    compensation: Compensation = Compensation.NONE
    undo_no: int | None = None
    """The undo's place among the saga's undos, from 1."""
    undo_error: str = ""
    retries: BackgroundRetries | None = None
    """The schedule of the undo's retries in the background, while they last."""
    evidence: Evidence = "returned"
    """What the latest undo has shown. With ``doubtful``, the provider may only not have shown the effect yet."""
    check: Check | None = None
    """The latest check that has begun since the undo."""
    watched_since: datetime | None = None
    """When the wait began for an effect that comes late, or is not visible yet."""
    failed_undo: datetime | None = None
    """The time of an earlier undo that the provider later reverted."""
    stays: bool = False
    """The call is done, and its saga keeps its finished calls: the step is neither undone nor a residual."""

    # What needs an operator, and their decisions.

    conflict: Conflict | None = None
    """Another party's change, which the latest undo has left alone."""
    is_conceded: bool = False
    """An operator has decided that the other party's change remains."""
    vouched_by: str = ""
    """The operator on whose word the effect counts as gone."""

    @classmethod
    def of(cls, recorded: RecordedStep, tools: Toolset) -> Self:
        """Rebuild a step of another workflow or run from its recorded form.

        Raises:
            ToolMissing: The step's tool is not in ``tools``.
        """
        # A step is rebuilt only to be undone, so the wait for a pending call is not continued. That for its undo is.
        undo_wait = None
        if recorded.pending and recorded.pending.undo:
            undo_wait = Wait(recorded.pending)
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
            wait=undo_wait,
        )

    def recorded(self) -> RecordedStep:
        """Return the step in serializable form, for the record or for another workflow."""
        return RecordedStep(
            tool=self.tool.name,
            call=self.call,
            args=self.args,
            # A call that has no outcome yet may have its effect at any time.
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
        if self.call.agent:
            return f"step {self.no}, chosen by {self.call.agent}"
        return f"step {self.no}"

    @property
    def undo_key(self) -> str:
        """The undo's idempotency key.

        The key changes only if an earlier undo found nothing or was reverted, since the provider would repeat its
        answer to the old key. After an undo that had its effect, another key could refund twice.
        """
        suffix = self.check.key_suffix if self.check else ""
        if self.failed_undo:
            suffix += f":{self.failed_undo.isoformat()}"
        return undo_key_of(self.call.step_key, suffix)

    @property
    def irreversible(self) -> bool:
        """Whether the step can't be undone. A call that ``once_per`` does not repeat has no effect to undo."""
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
        """True if the step's undo, or one of the checks since, has removed an effect."""
        if self.compensation is Compensation.DONE:
            return True
        return self.check is not None and self.check.was_undone

    @property
    def may_land_late(self) -> bool:
        """True if an attempt got no answer, and nothing but time can show that it will not take effect."""
        if not self.stray_attempt or self.tool.fenced:
            return False
        if self.tool.repeatable or self.tool.undoes_by_key or self.call.attempt > 1:
            # The call may have been sent several times, so one effect that was found rules out no other.
            return True
        if self.outcome is not Outcome.UNKNOWN:
            # The call had only one attempt, and its outcome has been found out since.
            return False
        if self.check is not None and not self.tool.guarantees.single_write:
            # A check may have undone one late request, and another may follow: an HTTP client that gets no answer may
            # send its request again. A tool with ``single_write`` declares that its client does not.
            return True
        # The call had one attempt. If an undo has found its effect, no other can arrive.
        return not self.was_undone

    @property
    def window(self) -> timedelta:
        """For how long finding no effect proves nothing: a request may be on its way, or its effect not visible yet."""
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
    def is_undo_for_unanswered_attempt(self) -> bool:
        """True if the next undo looks for an effect that the provider has never confirmed or accepted."""
        if self.call.reference is not None:
            return False
        return self.outcome is Outcome.UNKNOWN or (self.check is not None and self.stray_attempt)

    @property
    def is_being_checked(self) -> bool:
        """True if the undo that is under way is a check."""
        return self.check is not None and self.compensation is Compensation.PENDING

    @property
    def is_watched(self) -> bool:
        """True if no effect is known to remain, and the saga only looks out for a late request."""
        if self.irreversible:
            # Such a step has no undo: ``PENDING`` means that it is being probed. Retries begin when its watch is over.
            is_being_probed = self.compensation is Compensation.PENDING
            return is_being_probed and self.watched_since is not None and self.retries is None
        has_checks_left = self.awaits_check or self.is_being_checked
        # With a ``wait``, the provider is still working on an undo, so an effect may remain.
        return self.may_land_late and self.wait is None and has_checks_left

    @property
    def can_be_checked_inline(self) -> bool:
        """Whether a saga that continues may wait for the step's checks.

        The default watch for a late request takes minutes, which is too long for a caller. A tool that declares
        ``late_calls_within`` has chosen that time itself.
        """
        return not self.may_land_late or self.tool.guarantees.late_calls_within is not None

    @property
    def is_retried(self) -> bool:
        """True if the step's undo or probe is being tried. If that lasts, operators hear of a slow rollback."""
        if self.compensation is not Compensation.PENDING or self.wait is not None:
            return False
        if self.is_watched:
            # A look for a late request is routine. It counts only once it has failed, and is being repeated.
            return self.retries is not None and self.retries.attempts > 1
        return True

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
        return not self.leaves_no_effect and not self.stays

    @property
    def reported_outcome(self) -> Outcome | None:
        """The outcome for a report.

        An error that was only presumed to be a refusal has the outcome ``unknown``, so that an undo runs as a
        precaution. Once that undo has run, the refusal is certain, and the report says so.
        """
        was_refused = self.failure is not None and self.failure.kind is CauseKind.REFUSED
        # A call that was partly done has a result, or else a probe has seen its effect.
        has_had_effect = self.result is not None or self.verified
        if was_refused and self.leaves_no_effect and not has_had_effect:
            return Outcome.REFUSED
        return self.outcome

    @property
    def verified(self) -> bool:
        """True if the step leaves no effect, and its probe has confirmed that."""
        return self.evidence == "verified" and self.leaves_no_effect

    @property
    def needs_person(self) -> bool:
        """True if the step may be in effect, and no undo is under way."""
        return self.may_be_in_effect and self.compensation is not Compensation.PENDING

    @property
    def is_waiting(self) -> bool:
        """True if the call was neither launched, queued nor refused, as while it waits for an approval."""
        return self.task is None and self.outcome is None and not self.queued

    @property
    def in_doubt(self) -> bool:
        """True if the outcome is unknown, and no answer, key or probe can identify the effect: a person decides."""
        has_left_out_result = self.left_out is not None and bool(self.left_out.result)
        has_answered = self.result is not None or has_left_out_result
        can_be_identified = has_answered or self.tool.undoes_without_result(self.call) or self.tool.probe is not None
        return self.outcome is Outcome.UNKNOWN and not can_be_identified

    async def until_next_check(self) -> bool:
        """Wait until the next look for a late effect is due, and return whether the step's window is over then."""
        self.watched_since = self.watched_since or workflow.now()
        elapsed = workflow.now() - self.watched_since
        left = self.window - elapsed

        # An effect that is only not visible yet is looked for once, at the end of the window.
        pause = left
        if self.may_land_late:
            doubling_pause = max(elapsed, _FIRST_CHECK_AFTER)
            pause = min(doubling_pause, left)
        await workflow.sleep(max(pause, _AT_ONCE), summary=f"late calls of step {self.no}")
        return pause == left

    def begin_check(self, *, is_last: bool) -> None:
        """Make the step's undo due again, to look for an effect that has arrived since.

        The undo gets a new key only if no earlier undo has had an effect; see ``undo_key``.
        """
        no = self.check.no + 1 if self.check else 1
        was_undone = self.compensation is Compensation.DONE
        if was_undone:
            key_suffix = self.check.key_suffix if self.check else ""
        else:
            # The last key has no number. A recovery that has missed some checks counts from too low a number, and its
            # last check must not get a key that was used before.
            key_suffix = ":again" if is_last else f":again:{no}"
        self.check = Check(no=no, is_last=is_last, was_undone=was_undone, key_suffix=key_suffix)
        self.compensation = Compensation.PENDING

    def adopt(self, *, queue: str | None, request: str) -> None:
        """Move a running step to the process that has sent its call again. Any further attempt runs there."""
        has_lost_process = self.orphaned
        self.call = self.call.model_copy(update={"queue": queue, "request": request})
        self.orphaned = False
        self.caller_gone = False
        self.caller_left = False
        self.releases_caller = False
        if self.activity is not None and has_lost_process and self.tool.repeatable:
            # That activity may wait on the lost process's queue. Without a key, its outcome must not be made unknown.
            self.activity.cancel()

    def wait_for(self, pending: Pending, *, undo: bool = False) -> None:
        """Record that the call, or with ``undo`` its undo, is pending at the provider, or still is."""
        if undo:
            call = self.call.model_copy(update={"key": self.undo_key})
        else:
            self.call = self.call.model_copy(update={"reference": pending.reference})
            call = self.call

        earlier = self.wait.pending if self.wait else None
        awaited = pending.of_step(self.tool.name, call, workflow.now(), earlier)
        # ``of_step`` keeps the earlier deadline for the same request, so another deadline means another request.
        if self.wait is None or self.wait.pending.deadline != awaited.deadline:
            self.wait = Wait(awaited)
        else:
            # The same request is still pending, so its pauses keep growing. Only its message may be new.
            self.wait.pending = awaited

    def fail(self, outcome: Outcome, kind: CauseKind, message: str) -> Cause:
        """Record that the forward call returned no result, and return why."""
        self.outcome = outcome
        if outcome is Outcome.UNKNOWN:
            self.stray_attempt = True
        # The model reads a refusal, and may need all of it.
        text = message if kind is CauseKind.REFUSED else as_one_line(message)
        self.failure = Cause(kind=kind, step_no=self.no, message=f"{self.tool.name}: {text}")
        return self.failure

    def cancel_before_call(self) -> None:
        """Record that the step was stopped before anything was sent, so that it certainly has no effect."""
        self.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")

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
        is_being_undone = self.compensation is Compensation.PENDING
        # A conflict is out of date once an operator has had the undo run again, or has removed the effect by hand.
        if self.conflict is not None and not is_being_undone and not self.leaves_no_effect:
            return self._in_conflict()
        return self._not_undone(waits_for)

    def _not_undone(self, waits_for: "Step | None") -> Residual:
        """The residual of a step that is neither watched nor in conflict. The first situation that applies is shown."""
        name = self.tool.name
        undo = self.tool.undo_name
        error = as_one_line(self.undo_error)
        is_being_undone = self.compensation is Compensation.PENDING
        if self.in_doubt:
            status = ResidualStatus.IN_DOUBT
            message = f"{name} is in doubt: it may have had its effect, and no key or probe can tell"
        elif is_being_undone and self.irreversible:
            status = ResidualStatus.RETRYING
            message = f"{name} may have had its effect, and is probed again"
        elif is_being_undone and self.wait is not None:
            status = ResidualStatus.PENDING
            message = str(self.wait.pending)
        elif self.awaits_check or self.is_being_checked:
            status = ResidualStatus.SECOND_CHECK
            message = f"{name} will be checked again, because its effect was not found yet"
        elif waits_for is not None:
            status = ResidualStatus.WAITING
            until = "is known to have no effect" if waits_for.irreversible else "is undone"
            message = f"{undo} waits until step {waits_for.no} ({waits_for.tool.name}) {until}"
        elif is_being_undone:
            status = ResidualStatus.RETRYING
            message = f"{undo} is being retried: {error}" if error else f"{undo} is under way"
        elif error:
            status = ResidualStatus.FAILED
            message = f"{undo} failed: {error}"
        elif self.outcome is Outcome.UNKNOWN:
            status = ResidualStatus.IN_DOUBT
            message = f"{name} may have had its effect"
        else:
            status = ResidualStatus.IN_EFFECT
            message = f"{name} had its effect"
        return Residual(step_no=self.no, key=self.call.step_key, tool=name, message=message, status=status)

    def _in_conflict(self) -> Residual:
        """The residual of a step whose undo has stopped, because it would overwrite another party's change."""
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
        """The residual of a step that has no known effect, but whose request may still arrive."""
        ends = self.watched_since + self.window if self.watched_since else None
        until = f" until {as_time(ends)}" if ends else ""
        has_finished_a_check = self.check is not None and (self.check.no > 1 or not self.is_being_checked)
        return Residual(
            step_no=self.no,
            key=self.call.step_key,
            tool=self.tool.name,
            message=f"{self.tool.name} got no answer, so we are still watching for a late request{until}",
            status=ResidualStatus.WATCHING,
            watched_until=ends,
            # An irreversible call was probed before its watch began.
            checked=has_finished_a_check or self.irreversible,
        )
