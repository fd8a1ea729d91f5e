"""The types that all packages share: calls, outcomes, causes and reports; immutable."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, Generic, TypeVar

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, TypeAdapter

from countermand.saga.model.idempotency_keys import StepKey
from countermand.saga.model.ijson import MAX_INTEGER
from countermand.saga.model.sizes import truncated
from countermand.saga.model.wording import as_time

ResultT = TypeVar("ResultT", bound=BaseModel)

ID_PATTERN = r"^[A-Za-z0-9._-]{1,64}$"
"""The ids of sessions, batches and lines."""

JsonObject = dict[str, JsonValue]
"""A model, dumped to JSON's types."""

JSON_OBJECT: TypeAdapter[JsonObject] = TypeAdapter(JsonObject)
"""Checks that a value is a JSON object."""

Text = Annotated[str, AfterValidator(truncated)]
"""An explanation for people; truncated where it is too long for a payload."""


class Frozen(BaseModel):
    """A pydantic model that is immutable and rejects unknown fields. Use it for a tool's arguments and results.

    Example::

        class OrderItem(Frozen):
            item_id: int
            quantity: int
    """

    model_config = ConfigDict(frozen=True, extra="forbid")


_DIGITS = {
    **dict.fromkeys(("bif", "clp", "djf", "gnf", "isk", "jpy", "kmf", "krw", "pyg", "rwf", "ugx", "uyi", "vnd"), 0),
    **dict.fromkeys(("vuv", "xaf", "xof", "xpf"), 0),
    **dict.fromkeys(("bhd", "iqd", "jod", "kwd", "lyd", "omr", "tnd"), 3),
}
"""Digits of the minor unit, by ISO 4217; all other currencies have two."""


def in_major_units(amount: int, currency: str) -> str:
    """An amount in minor units as people write it."""
    digits = _DIGITS.get(currency, 2)
    whole, rest = divmod(abs(amount), 10**digits)
    fraction = f".{rest:0{digits}d}" if digits else ""
    return f"{'-' if amount < 0 else ''}{whole:,}{fraction} {currency.upper()}"


def in_minor_units(amount: Decimal, currency: str) -> Decimal:
    """An amount in major units as minor ones, with their fraction."""
    return amount.scaleb(_DIGITS.get(currency, 2))


class Money(Frozen):
    """An amount in integer minor units of a currency (ISO 4217, lower case), as large as JSON carries exactly."""

    amount: int = Field(ge=0, le=MAX_INTEGER)
    currency: str = Field(pattern=r"^[a-z]{3}$")

    def __str__(self) -> str:
        return in_major_units(self.amount, self.currency)


class Limit(Frozen):
    """A limit on tool calls. A field that is None limits nothing.

    Attributes:
        count: The maximum number of calls.
        money: Their maximum total price.

    Example::

        Limit(count=3, money=Money(amount=50_000, currency="eur"))  # three calls, 500.00 EUR in total
    """

    count: int | None = Field(default=None, ge=0)
    money: Money | None = None

    @property
    def is_set(self) -> bool:
        """Whether it limits anything."""
        return self.count is not None or self.money is not None


class Effect(StrEnum):
    """What a tool does to the world.

    Attributes:
        READ: It changes nothing.
        COMPENSABLE: Its change can be undone.
        IRREVERSIBLE: Its change is permanent.
    """

    READ = "read"
    COMPENSABLE = "compensable"
    IRREVERSIBLE = "irreversible"


class Outcome(StrEnum):
    """The outcome of a forward call. ``REFUSED``: certainly no effect. ``UNKNOWN``: it may have had its effect."""

    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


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


class Principal(Frozen):
    """On whose behalf a saga runs. The code that starts the saga sets it; a model can't.

    Attributes:
        user: The account of the person, if known. The audit log keeps it in plain text, so use no email address.
        tenant: The organization, whose sagas share a daily limit.

    Example::

        principal = Principal(user="u42", tenant="acme")
    """

    user: str | None = Field(default=None, pattern=ID_PATTERN)
    tenant: str = Field(default="default", pattern=ID_PATTERN)


ANONYMOUS = Principal()

OnBehalfOf = Annotated[Principal, Field(exclude_if=lambda principal: principal == ANONYMOUS)]
"""A principal in what is stored for every step; the default takes no space."""

ContextNames = tuple[tuple[str, str], ...]
"""The variables that an application had set at a call, each with the principal's field that has its value, or ""."""


class StepContext(Frozen):
    """The context of one call to a tool, its undo or its probe.

    ``key`` is the idempotency key to send downstream; ``step_key`` names the step: for a forward call both are
    ``<saga id>:<execution>:<step_no>``, for an undo ``key`` begins with ``<step_key>:undo``. They are the same in
    every attempt, replay and reset, and new if the saga's id is used again.

    Attributes:
        saga_id: The saga that makes the call.
        step_no: The step's number in it, from 1.
        attempt: The number of this attempt, from 1.
        principal: The user and tenant on whose behalf it runs.
        session: The conversation, if there is one.

    Example::

        def refund(result: dict, call: StepContext) -> None:
            payments.refund(result["id"], account=call.principal.tenant, idempotency_key=call.key)
    """

    saga_id: str
    step_no: int = Field(ge=1)
    key: str
    execution: str = Field(
        default="", exclude_if=lambda execution: not execution, description="Tells apart the sagas of a reused id."
    )
    attempt: int = Field(default=1, ge=1)
    principal: OnBehalfOf = ANONYMOUS
    session: str | None = None
    request: str | None = Field(
        default=None, exclude_if=lambda request: request is None, description="The id that a client gave to the call."
    )
    agent: str | None = Field(default=None, pattern=ID_PATTERN)
    rule: str = Field(default="allowlist", description="The guard's rule that allowed the call.")
    locks: tuple[str, ...] = Field(default=(), exclude_if=lambda locks: not locks, description="The step's locks.")
    reference: str | None = Field(
        default=None, exclude_if=lambda reference: reference is None, description="Of the call, if it was pending."
    )
    undo_reference: str | None = Field(
        default=None, exclude_if=lambda reference: reference is None, description="Of the undo, while it is pending."
    )
    context_names: ContextNames = Field(default=(), exclude_if=lambda names: not names)

    @property
    def step_key(self) -> str:
        """The idempotency key of the forward call."""
        return str(StepKey(self.saga_id, self.execution, self.step_no))


class LeftOut(Frozen):
    """The digests of a step's arguments and result, where these are too large to be passed on and stay in history."""

    args: str
    result: str | None


Reference = Annotated[LeftOut | None, Field(default=None, exclude_if=lambda value: value is None)]
"""Set where a step's arguments and result are left out; not serialised otherwise."""

Sender = Annotated[str | None, Field(default=None, pattern=ID_PATTERN, exclude_if=lambda name: name is None)]
"""The account of the person who sent a message or a batch; not serialised if unknown."""


class Undone(Frozen):
    """The result of a compensation; ``effective`` is false if there was nothing to undo.

    Example::

        return Undone(effective=False, detail="no booking has this key")
    """

    effective: bool
    detail: Text = ""


class ProbeAnswer(StrEnum):
    """Whether the call with this key had its effect."""

    LANDED = "landed"
    NOT_LANDED = "not_landed"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Probed(Generic[ResultT]):
    """A probe's answer, with the forward call's result if it landed, or the reason if it is a ``failure`` for good.

    Example::

        Probed(ProbeAnswer.LANDED, booking) if booking else Probed(ProbeAnswer.NOT_LANDED)
    """

    answer: ProbeAnswer
    result: ResultT | None = None
    failure: str = ""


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


HEAL_FOR = timedelta(hours=24)


class SagaOptions(Frozen):
    """How a saga runs; travels in the workflow's start input.

    Attributes:
        max_attempts: Attempts at a forward call whose tool sets no other number.
        heal_for: How long an unavailable undo is retried in the background before the saga needs attention.
        visibility: Whether the search attribute ``SagaState`` is set, which recovery needs. Switch it off only if the
            server has no such attribute (a workflow on the time-skipping test server hangs on it).
        approver: The public key (Ed25519, base64) that must sign decisions about approvals and residuals. Set it where
            others can send updates to Temporal too, as on a shared machine's development server.
        fast_path: Whether a fixed plan's first attempts run as local activities, and quick undos share an activity,
            where that is safe: faster, with the same guarantees. docs/concepts/fast-path.md says where.

    Example::

        SagaOptions(max_attempts=5, heal_for=timedelta(hours=72))
    """

    max_attempts: int = Field(default=3, ge=1, le=100)
    heal_for: timedelta = Field(default=HEAL_FOR, ge=timedelta(), exclude_if=lambda time: time == HEAL_FOR)
    visibility: bool = True
    approver: str = Field(default="", exclude_if=lambda approver: not approver)
    fast_path: bool = Field(default=False, exclude_if=lambda fast: not fast)
