"""A saga's report: its state, its steps, what it waits for and what it left behind."""

from datetime import datetime, timedelta
from enum import StrEnum

from pydantic import Field

from countermand.saga.model.money import Money
from countermand.saga.model.types import Frozen, JsonObject, Outcome, Sender, Text
from countermand.saga.model.wording import as_time


class Compensation(StrEnum):
    """The state of a step's undo.

    ``PENDING``: it is due, or is being retried. ``NOOP``: there was nothing to undo. ``FAILED``: a person decides.
    """

    NONE = "none"
    PENDING = "pending"
    DONE = "done"
    NOOP = "noop"
    FAILED = "failed"


class SagaState(StrEnum):
    """The state of a saga.

    ``COMMITTED``: every step ran. ``COMPENSATED``: every effect is known to be gone. Until then a rollback is
    ``COMPENSATING``, also after its caller got a report, or ``NEEDS_ATTENTION`` if it can't finish without a person.
    ``PARTLY_COMPENSATED``: it was revoked, and only its irreversible effects remain, such as an e-mail.
    """

    OPEN = "open"
    COMPENSATING = "compensating"
    COMMITTED = "committed"
    COMPENSATED = "compensated"
    PARTLY_COMPENSATED = "partly_compensated"
    NEEDS_ATTENTION = "needs_attention"


UNFINISHED = frozenset({SagaState.OPEN, SagaState.COMPENSATING})
"""The states of a saga that has not ended."""


class CauseKind(StrEnum):
    """Why a saga was rolled back.

    Attributes:
        REFUSED: A tool refused a call.
        UNAVAILABLE: A call's provider or worker could not be reached.
        UNKNOWN: A call ended without a known outcome.
        CANCELLED: The run was cancelled.
        TERMINATED: Its workflow was terminated or timed out.
        REVOKED: It was revoked after it had committed.
        ABORTED: The agent or the calling code gave up, or your graph raised.
        NOT_COMMITTED: The run ended without a commit.
        EXPIRED: A deadline passed, such as the lease of a process that died.
        LIMIT: It reached a limit.
        POLICY: The policy did not allow a call.
        MODEL: The language model failed.
        INVALID: Its input was invalid.
        BUG: Workflow code raised an unexpected exception.
    """

    REFUSED = "refused"
    UNAVAILABLE = "unavailable"
    UNKNOWN = "unknown"
    CANCELLED = "cancelled"
    TERMINATED = "terminated"
    REVOKED = "revoked"
    ABORTED = "aborted"
    NOT_COMMITTED = "not_committed"
    EXPIRED = "expired"
    LIMIT = "limit"
    POLICY = "policy"
    MODEL = "model"
    INVALID = "invalid"
    BUG = "bug"


class Cause(Frozen):
    """Why a saga was rolled back.

    Attributes:
        kind: The category, for code to act on.
        step_no: The step that failed, counted from 1; None if no step did.
        message: The explanation, for people.
    """

    kind: CauseKind
    step_no: int | None = None
    message: Text


class StepReport(Frozen):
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
    """

    no: int
    key: str
    agent: str | None
    tool: str
    outcome: Outcome | None = Field(description="None while the call runs.")
    compensation: Compensation
    undo_no: int | None = Field(description="The undo's place in the order of undos, from 1.")
    queued: bool = Field(default=False, exclude_if=lambda queued: not queued, description="It waits for the commit.")


class PendingStep(Frozen):
    """A call, or its ``undo``, that the saga waits for; a completion names it by its ``key``. See ``Pending``."""

    step_no: int
    tool: str
    key: str
    undo: bool
    reference: str
    deadline: datetime
    message: Text
    url: str | None
    poll_after: timedelta

    def __str__(self) -> str:
        subject = f"the undo of {self.tool}" if self.undo else self.tool
        waits = f"{subject} waits for {self.message or self.reference} until {as_time(self.deadline)}"
        return f"{waits}: {self.url}" if self.url else waits


class ResidualStatus(StrEnum):
    """Why an effect is not known to be gone. The first four end without a person.

    Attributes:
        RETRYING: The provider is unavailable, and Countermand keeps trying.
        PENDING: The provider has not finished the call or its undo.
        WAITING: A later step must be undone first.
        SECOND_CHECK: It was undone, but an unanswered request may still arrive.
        IN_DOUBT: Nothing can tell whether the call took effect.
        FAILED: The undo was refused, or was unavailable for too long.
        IN_EFFECT: The step is irreversible, or an irreversible step made it final.
    """

    RETRYING = "retrying"
    PENDING = "pending"
    WAITING = "waiting"
    SECOND_CHECK = "second_check"
    IN_DOUBT = "in_doubt"
    FAILED = "failed"
    IN_EFFECT = "in_effect"


class Residual(Frozen):
    """An effect that remains, or may remain, although its saga did not commit.

    Attributes:
        step_no: The step's number, as ``countermand saga resolve`` takes it.
        key: The call's idempotency key, by which to find it at the provider.
        tool: The tool's name.
        message: The explanation, for people.
        status: Why it remains, and so whether a person has to act.
    """

    step_no: int
    key: str
    tool: str
    message: Text
    status: ResidualStatus = ResidualStatus.IN_EFFECT


class ApprovalRequest(Frozen):
    """A call that waits for a person's approval; ``digest`` binds the approval to exactly this call.

    Attributes:
        id: What to pass to ``countermand approvals grant``.
        tool: The tool's name.
        args: The call's arguments.
        cost: Its price, if the tool declares one.
        expires: When the call stops waiting.
    """

    id: str = Field(description="``<saga id>:<step_no>``")
    tool: str
    agent: str | None
    args: JsonObject
    digest: str = Field(description="sha256: of the tool's name and the arguments, as RFC 8785 JSON.")
    rule: str = Field(description="The guard's rule that requires it.")
    origins: tuple[str, ...] = Field(default=(), description="Where its untrusted values come from, in words.")
    cost: Money | None
    undo: str = Field(description="What undoing the call would do, in words.")
    expires: datetime
    requester: Sender = Field(default=None, description="The person who can't approve it, by the policy's four_eyes.")


class LockWait(Frozen):
    """A lock that a step waits for, and the saga that holds it or gets it first."""

    step_no: int
    lock: str
    holder: str
    same_user: bool

    def redacted(self) -> "LockWait":
        """What the waiting user may see: no id of another user's or tenant's saga."""
        return self if self.same_user else self.model_copy(update={"holder": "another saga"})

    def __str__(self) -> str:
        return f"step {self.step_no} waits for the lock {self.lock}, held by {self.holder}"


class SagaReport(Frozen):
    """A saga's state, steps and residuals; the ``saga`` object of ``countermand chat --json``.

    Attributes:
        cause: Why it was rolled back or stopped, if it was.
        residuals: The effects that are not known to be gone, although it did not commit.
        lock_waits: The locks that its steps are waiting for.
        pending: The calls and undos that their providers have not finished.

    Example::

        if report.state is SagaState.NEEDS_ATTENTION:
            for residual in report.residuals:
                print(residual.tool, residual.message)
    """

    id: str
    state: SagaState
    cause: Cause | None = None
    cancelled: bool = False
    steps: tuple[StepReport, ...] = ()
    residuals: tuple[Residual, ...] = ()
    approvals: tuple[ApprovalRequest, ...] = Field(
        default=(), description="The calls that wait for a person's approval now."
    )
    lock_waits: tuple[LockWait, ...] = Field(default=(), exclude_if=lambda waits: not waits)
    pending: tuple[PendingStep, ...] = Field(default=(), exclude_if=lambda pending: not pending)
