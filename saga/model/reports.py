"""A saga's report: its state, its steps, what it waits for and what it left behind."""

from datetime import datetime, timedelta
from enum import StrEnum
from typing import Self

from pydantic import Field

from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.exception_formatting import as_time, in_plain_words, without_detail, without_json
from countermand.saga.model.ids import short_reference
from countermand.saga.model.policy import Money
from countermand.saga.model.types import CallOutcome, FrozenModel, JsonObject, Sender, StepContext, StoredModel, Text


class CompensationStatus(StrEnum):
    """The state of a step's undo.

    Attributes:
        NONE: No undo is due.
        PENDING: It is due, or is being retried.
        DONE: The effect was undone.
        NOOP: There was nothing to undo.
        UNCLEAR: It has answered, and nothing says whether that answer is a success.
        FAILED: It did not succeed, and a person has to decide.
    """

    NONE = "none"
    PENDING = "pending"
    DONE = "done"
    NOOP = "noop"
    UNCLEAR = "unclear"
    FAILED = "failed"


NOTHING_LEFT = frozenset({CompensationStatus.DONE, CompensationStatus.NOOP})
"""The ends of an undo after which no effect is known to remain."""


def may_be_in_effect(outcome: CallOutcome | None, compensation: CompensationStatus) -> bool:
    """Whether a call was neither refused nor undone. One that runs, or whose undo has not succeeded, may be in effect.

    Records, reports and live steps all ask here. Three other questions only sound alike:

    - ``SagaStep.leaves_no_effect`` also needs the end of the watch for a late request.
    - ``is_untouched`` is false as soon as an undo is due.
    - ``CallRow.may_have_effect``, in a graph's table of calls, knows of no undo.
    """
    return outcome is not CallOutcome.REFUSED and compensation not in NOTHING_LEFT


def is_untouched(outcome: CallOutcome | None, compensation: CompensationStatus) -> bool:
    """Whether a call may be in effect, and no undo of it is due or has begun."""
    return may_be_in_effect(outcome, compensation) and compensation is CompensationStatus.NONE


class SagaState(StrEnum):
    """The state of a saga.

    Attributes:
        OPEN: It is running or waiting, and can take further steps.
        COMPENSATING: Its rollback is under way, and continues after the caller has received this report.
        COMMITTED: It reached its end, and its effects remain.
        KEPT: Its run failed or did not finish, and ``rollback=`` has let its finished calls stay. ``cause`` says how
            the run ended. It can be revoked.
        COMPENSATED: Every effect is known to be gone.
        PARTLY_COMPENSATED: It is undone as far as it can be, and no decision is open. What may remain is the effect of
            an undeclared tool, an irreversible effect of a revoked saga, an effect that an operator has left, one whose
            undo has an unclear answer, or the earlier calls of a ``KEPT`` run that it has continued.
        NEEDS_ATTENTION: Its rollback can't finish without a person, or it stopped after an irreversible step.
    """

    OPEN = "open"
    COMPENSATING = "compensating"
    COMMITTED = "committed"
    KEPT = "kept"
    COMPENSATED = "compensated"
    PARTLY_COMPENSATED = "partly_compensated"
    NEEDS_ATTENTION = "needs_attention"


UNFINISHED = frozenset({SagaState.OPEN, SagaState.COMPENSATING})
"""The states of a saga that has not ended."""

UNDONE = frozenset({SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED})
"""The states of a saga whose rollback has ended, and needs no person."""

LASTING = frozenset({SagaState.COMMITTED, SagaState.KEPT})
"""The states of a saga whose effects stay, unless it is revoked."""


class CauseKind(StrEnum):
    """Why a saga was rolled back.

    Attributes:
        REFUSED: A tool refused a call.
        NO_EFFECT: A graph's call was refused, and no call was in effect at the run's end.
        UNAVAILABLE: A call's provider or worker could not be reached, or its tool raised an error that is no refusal.
        UNKNOWN: A call ended without a known outcome.
        CANCELLED: The run was cancelled.
        TERMINATED: Its workflow was terminated or timed out.
        RESTORED: It was under way in a backup that was restored, and was held for a person.
        REVOKED: It was revoked after it had committed.
        ABORTED: The agent or the calling code gave up.
        CHECK: The run's result did not pass the ``check`` that its graph was wrapped with.
        NOT_COMMITTED: The run ended without a commit, as when its process died and its lease ran out.
        EXPIRED: A deadline passed, for the user's next message or a pending call; or the conversation's state is gone.
        LIMIT: It reached a limit.
        POLICY: The policy did not allow a call.
        MODEL: The language model failed.
        INVALID: Its input was invalid.
        ERROR: Your graph or the calling code raised an exception.
        BUG: Workflow code raised an unexpected exception.
    """

    REFUSED = "refused"
    NO_EFFECT = "no_effect"
    UNAVAILABLE = "unavailable"
    UNKNOWN = "unknown"
    CANCELLED = "cancelled"
    TERMINATED = "terminated"
    RESTORED = "restored"
    REVOKED = "revoked"
    ABORTED = "aborted"
    CHECK = "check"
    NOT_COMMITTED = "not_committed"
    EXPIRED = "expired"
    LIMIT = "limit"
    POLICY = "policy"
    MODEL = "model"
    INVALID = "invalid"
    ERROR = "error"
    BUG = "bug"


_PLAIN_CAUSES = {
    CauseKind.UNAVAILABLE: "a step failed",
    CauseKind.UNKNOWN: "a step gave no clear answer",
    CauseKind.CHECK: "its result did not pass a check",
    CauseKind.INVALID: "the request could not be carried out",
    CauseKind.MODEL: "the model call failed",
    CauseKind.ERROR: "an error occurred",
    CauseKind.BUG: "an internal error occurred",
}
"""What a customer reads instead of a message that may quote an exception."""


class RollbackCause(FrozenModel):
    """Why a saga did not commit.

    Attributes:
        kind: The category, for code to act on.
        step_no: The step that failed, counted from 1; None if no step did.
        message: The explanation, for operators. It may quote an exception, in which secrets are masked.
        advice: For the developer, the declaration with which such a run would commit.
        undeclared: The tools that a graph had run outside its saga, and that no rollback undoes.
        kept: Whether the saga's finished calls stay in effect all the same. Only calls without an answer are undone.
    """

    kind: CauseKind
    step_no: int | None = None
    message: Text
    advice: Text = Field(default="", exclude_if=lambda advice: not advice)
    undeclared: tuple[str, ...] = Field(default=(), exclude_if=lambda undeclared: not undeclared)
    kept: bool = Field(default=False, exclude_if=lambda kept: not kept)

    @property
    def explanation(self) -> str:
        """The message, followed by the advice if there is any."""
        return f"{self.message} ({self.advice})" if self.advice else self.message

    @property
    def uncovered(self) -> str:
        """A sentence that names the ``undeclared`` tools; empty if there are none."""
        names = ", ".join(self.undeclared)
        if not names:
            return ""
        return f"These tools ran outside the transaction, so anything that they changed remains: {names}."

    def for_operator(self) -> RollbackCause:
        """Return the cause without what only a developer can act on."""
        return self.model_copy(update={"message": without_json(without_detail(self.message)), "advice": ""})

    def for_customer(self, saga_id: str) -> RollbackCause:
        """Return the cause for a customer: without advice, and generic if its message may quote an exception."""
        if self.kind is CauseKind.REVOKED:
            # The message is the reason that was given for the audit log.
            message = "it was undone on request"
        elif plain := _PLAIN_CAUSES.get(self.kind):
            message = f"{plain} (reference: {short_reference(saga_id)})"
        else:
            return self.for_operator()
        return self.model_copy(update={"message": message, "advice": ""})


class StepReport(FrozenModel):
    """One step of a saga's report.

    Attributes:
        no: The step's number, from 1.
        key: Its idempotency key.
        agent: The agent that chose the call, if any.
        tool: The tool's name.
        outcome: How the call ended; None while it runs.
        compensation: The state of its undo.
        undo_no: Its place in the order of undos, from 1.
        queued: Whether the call waits in the outbox for the commit.
        verified: Whether the tool's probe no longer finds the effect. Otherwise the undo has only returned.
        vouched_by: The operator who has said that the effect is gone, in place of an undo.
        repeated: Whether it got the result of an earlier call by ``once_per``, so that it has no effect and no undo.
        resends: How often the call was resent without a key, because its probe did not find it.
    """

    no: int
    key: str
    agent: str | None
    tool: str
    outcome: CallOutcome | None
    compensation: CompensationStatus
    undo_no: int | None
    queued: bool = Field(default=False, exclude_if=lambda queued: not queued)
    verified: bool = False
    vouched_by: str = Field(default="", exclude_if=lambda operator: not operator)
    repeated: bool = Field(default=False, exclude_if=lambda repeated: not repeated)
    resends: int = Field(default=0, exclude_if=lambda resends: not resends)

    @property
    def is_finished(self) -> bool:
        """Whether the call has succeeded, and no undo has begun."""
        return self.outcome is CallOutcome.DONE and self.compensation is CompensationStatus.NONE

    @property
    def has_no_effect(self) -> bool:
        """Whether the call was refused, or its undo has ended. A residual may still watch for a late request."""
        return not may_be_in_effect(self.outcome, self.compensation)

    @property
    def was_undone(self) -> bool:
        """Whether an undo has removed its effect. The undo of a refused call is only a precaution."""
        return self.compensation is CompensationStatus.DONE and self.outcome is not CallOutcome.REFUSED


class PendingStep(FrozenModel):
    """A call or an undo that its provider has not finished yet (see ``Pending``), or a call that is being recovered.

    Attributes:
        step_no: The step's number, from 1.
        tool: The tool's name.
        key: The idempotency key by which a ``StepCompletion`` identifies it.
        undo: True if it is the step's undo that is pending.
        reference: The provider's id for the request; empty for a call that is being recovered.
        deadline: When the saga stops waiting.
        message: What it is waiting for, in words for the user.
        url: Where the user has to act, if anywhere.
        poll_after: The pause before the first check.
    """

    step_no: int
    tool: str
    key: str
    undo: bool
    reference: str
    deadline: datetime
    message: Text
    url: str | None
    poll_after: timedelta

    @classmethod
    def for_recovery(cls, tool: str, call: StepContext, deadline: datetime) -> Self:
        """Describe a call that has met a fault, and is retried or probed until the deadline."""
        return cls(
            step_no=call.step_no,
            tool=tool,
            key=call.key,
            undo=False,
            reference="",
            deadline=deadline,
            message="its provider's confirmation",
            url=None,
            poll_after=timedelta(),
        )

    @property
    def is_recovery(self) -> bool:
        """Whether the call has met a fault, as opposed to being accepted by its provider."""
        return not self.reference

    def __str__(self) -> str:
        subject = f"the undo of {self.tool}" if self.undo else self.tool
        waits = f"{subject} waits for {self.message or self.reference} until {as_time(self.deadline)}"
        return f"{waits}: {self.url}" if self.url else waits


class ResidualStatus(StrEnum):
    """Why an effect is not known to be gone. The first five end without a person.

    Attributes:
        RETRYING: The provider is unavailable, and Countermand keeps trying.
        PENDING: The provider has not finished the call or its undo.
        WAITING: A later step must be undone first.
        SECOND_CHECK: It was undone, but its provider may not have shown the effect yet.
        WATCHING: No effect is known to remain, but an unanswered request may still arrive.
        IN_DOUBT: Nothing can tell whether the call took effect.
        UNCLEAR: The undo has answered, and neither a probe nor ``undo_success`` can tell whether it has worked.
        CONFLICT: Somebody else has changed what the undo would overwrite or delete.
        FAILED: The undo was refused, or was unavailable for too long.
        IN_EFFECT: The step is irreversible, or an irreversible step made it final.
    """

    RETRYING = "retrying"
    PENDING = "pending"
    WAITING = "waiting"
    SECOND_CHECK = "second_check"
    WATCHING = "watching"
    IN_DOUBT = "in_doubt"
    UNCLEAR = "unclear"
    CONFLICT = "conflict"
    FAILED = "failed"
    IN_EFFECT = "in_effect"


BEFORE_ANSWER = ". It answered "
"""In a residual's message, what precedes the answer of a call that is in doubt."""


class Residual(FrozenModel):
    """An effect that remains, or may remain, although its saga did not commit.

    Attributes:
        step_no: The step's number, as ``countermand saga resolve`` takes it.
        key: The call's idempotency key, by which to find it at the provider.
        tool: The tool's name.
        message: The explanation, for people.
        status: Why it remains, and so whether a person has to act.
        watched_until: With the status ``watching``, when a late request is no longer expected.
        checked: With that status, whether the saga has looked for a late request at least once.
        conflict: The old values, the call's and the current ones, if the undo has left something alone.
    """

    step_no: int
    key: str
    tool: str
    message: Text
    status: ResidualStatus = ResidualStatus.IN_EFFECT
    watched_until: datetime | None = Field(default=None, exclude_if=lambda until: until is None)
    checked: bool = Field(default=False, exclude_if=lambda checked: not checked)
    conflict: Conflict | None = Field(default=None, exclude_if=lambda conflict: conflict is None)

    def for_operator(self) -> Residual:
        """The residual without what only a developer can act on."""
        return self.model_copy(update={"message": in_plain_words(self.message)})

    def for_customer(self) -> Residual:
        """The residual without its call's answer, the error that follows its first colon, and others' values."""
        quotes_error = {ResidualStatus.FAILED, ResidualStatus.RETRYING, ResidualStatus.UNCLEAR}
        end = ": " if self.conflict is not None or self.status in quotes_error else BEFORE_ANSWER
        return self.model_copy(update={"message": self.message.partition(end)[0], "conflict": None})


KEEP_THE_REST = "keep_the_rest"
"""Stands for the tool and the rule of the question that ``optional="ask"`` puts to a customer."""


class ApprovalRequest(FrozenModel):
    """A call that waits for a person's approval; ``digest`` binds the approval to exactly this call.

    Attributes:
        id: What to pass to ``countermand approvals grant``.
        tool: The tool's name.
        agent: The agent that chose the call, if any.
        args: The call's arguments.
        current: For a ``restorable`` tool, the values that its object had when the approval was requested.
        digest: The SHA-256 digest of the tool's name and the arguments, as RFC 8785 JSON.
        rule: The policy's rule that requires the approval.
        origins: Where its untrusted values come from, in words.
        cost: Its price, if the tool declares one.
        undo: What undoing the call would do, in words.
        expires: When the call stops waiting.
        requester: Who asked for the call, if ``Policy.four_eyes`` bars them from approving it.
    """

    id: str
    tool: str
    agent: str | None
    args: JsonObject
    current: JsonObject | None = Field(default=None, exclude_if=lambda current: current is None)
    digest: str
    rule: str
    origins: tuple[str, ...] = ()
    cost: Money | None
    undo: str
    expires: datetime
    requester: Sender = None


class LockWait(FrozenModel):
    """A lock that a step is waiting for.

    Attributes:
        step_no: The waiting step.
        lock: The lock's name.
        holder: The id of the saga that holds it, or is ahead in its queue.
        same_user: Whether that saga belongs to the same user and tenant.
    """

    step_no: int
    lock: str
    holder: str
    same_user: bool

    def redacted(self) -> LockWait:
        """Return the wait as its user may see it, hiding the holder's id if that is another user's saga."""
        return self if self.same_user else self.model_copy(update={"holder": "another saga"})

    def __str__(self) -> str:
        return f"step {self.step_no} waits for the lock {self.lock}, held by {self.holder}"


class ReplacedCall(FrozenModel):
    """A refused call that another call has replaced, so that its run could commit without it.

    Attributes:
        tool: The tool of both calls.
        refused: The refused call with its arguments, such as ``book(at='7pm')``. It is shortened, and has no secrets.
        reason: Why it was refused.
        replaced_by: The successful call, in the same form.
        changed: The names of the arguments in which the two differ.
    """

    tool: str
    refused: Text
    reason: Text
    replaced_by: Text
    changed: tuple[str, ...]

    def __str__(self) -> str:
        return f"{self.replaced_by} replaces {self.refused}, which was refused: {self.reason}"


class SagaReport(StoredModel):
    """A saga's state, steps and residuals; the ``saga`` object of ``countermand chat --json``.

    Attributes:
        id: The saga's id, as ``report``, ``revoke`` and the commands take it.
        state: Its state when the report was made.
        cause: Why it was rolled back, stopped or kept, if it was.
        cancelled: Whether the cause is a cancellation.
        steps: Its calls, in order.
        replacements: The refused calls without which it has committed, because other calls have replaced them.
        residuals: The effects that are not known to be gone after it was rolled back, stopped or revoked.
        approvals: The calls that wait for a person's approval now.
        lock_waits: The locks that its steps are waiting for.
        pending: The calls and undos that their providers have not finished, and the calls that are being recovered.
    """

    id: str
    state: SagaState
    cause: RollbackCause | None = None
    cancelled: bool = False
    steps: tuple[StepReport, ...] = ()
    replacements: tuple[ReplacedCall, ...] = Field(default=(), exclude_if=lambda replacements: not replacements)
    residuals: tuple[Residual, ...] = ()
    approvals: tuple[ApprovalRequest, ...] = ()
    lock_waits: tuple[LockWait, ...] = Field(default=(), exclude_if=lambda waits: not waits)
    pending: tuple[PendingStep, ...] = Field(default=(), exclude_if=lambda pending: not pending)

    def for_customer(self) -> SagaReport:
        """The report without the text of any exception, and without values that may be another customer's."""
        approvals = tuple(approval.model_copy(update={"current": None}) for approval in self.approvals)
        residuals = tuple(residual.for_customer() for residual in self.residuals)
        cause = self.cause.for_customer(self.id) if self.cause else None
        return self.model_copy(update={"cause": cause, "residuals": residuals, "approvals": approvals})


def undid_nothing(report: SagaReport) -> bool:
    """Whether a graph's saga ended with a refusal, and with nothing to roll back. The model's answer then stands."""
    had_no_effect = report.cause is not None and report.cause.kind is CauseKind.NO_EFFECT
    return report.state in UNDONE and had_no_effect


def only_watches(report: SagaReport) -> bool:
    """Whether a rollback has nothing to do for now but to watch for late requests."""
    # A step that is ``waiting`` only waits for a later step, so it has nothing to do either.
    statuses = {residual.status for residual in report.residuals} - {ResidualStatus.WAITING}
    return report.state is SagaState.COMPENSATING and statuses == {ResidualStatus.WATCHING}


def was_revoked(report: SagaReport) -> bool:
    """Whether a saga had committed before it was undone."""
    return report.cause is not None and report.cause.kind is CauseKind.REVOKED


def is_unresolved(report: SagaReport) -> bool:
    """Whether a saga is still being undone, or needs an operator."""
    return report.state in {SagaState.COMPENSATING, SagaState.NEEDS_ATTENTION}


def keeps_calls(report: SagaReport) -> bool:
    """Whether a saga that did not commit leaves its finished calls in effect. A call in doubt may be unresolved."""
    return report.cause is not None and report.cause.kept


def can_go_forward(report: SagaReport) -> bool:
    """Return True if a saga's run can resume: it stopped after its pivot, with no call in doubt and no undo begun."""
    if report.state is not SagaState.NEEDS_ATTENTION or report.cause is None:
        return False
    was_ended_by_others = report.cause.kind in {CauseKind.REVOKED, CauseKind.TERMINATED, CauseKind.RESTORED}
    # A kept saga has ended by its ``rollback`` option, and not because of its pivot.
    if report.cause.kept or was_ended_by_others:
        return False
    all_effects_are_certain = all(residual.status is ResidualStatus.IN_EFFECT for residual in report.residuals)
    no_undo_has_begun = all(step.compensation is CompensationStatus.NONE for step in report.steps)
    return all_effects_are_certain and no_undo_has_begun
