"""The immutable types that all packages share: a call's context, its outcome and its saga's options."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from enum import StrEnum
from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, TypeAdapter

from countermand.saga.model.idempotency_keys import parse_key, resend_key_of
from countermand.saga.model.ids import StepId
from countermand.saga.model.masking import masked
from countermand.saga.model.sizes import TEXT_BYTES, truncated
from countermand.saga.model.user_accounts import AccountId, stored_name

ID_PATTERN = r"^[A-Za-z0-9._-]{1,64}$"
"""The ids of sessions, batches and lines."""

JsonObject = dict[str, JsonValue]
"""A model, dumped to JSON's types."""

OptionalMode = bool | Literal["ask"]
"""A tool's option ``optional``."""

JSON_OBJECT: TypeAdapter[JsonObject] = TypeAdapter(JsonObject)
"""Checks that a value is a JSON object."""


def _as_text(text: str) -> str:
    """Mask a text and truncate it. Only its beginning is masked, because masking megabytes would stall a workflow."""
    # Twice as much is masked as is kept, so that a secret which crosses the cut is still recognized.
    head = text[: 2 * TEXT_BYTES]
    tail = text[2 * TEXT_BYTES :]
    # Spaces replace the unmasked tail, so that ``truncated`` still reports the text's size.
    padding = " " * len(tail.encode("utf-8", "surrogatepass"))
    return truncated(masked(head) + padding)


Text = Annotated[str, AfterValidator(_as_text)]
"""An explanation for people: masked, and truncated where it is too long for a payload."""


class FrozenModel(BaseModel):
    """A pydantic model that is immutable and rejects unknown fields. Use it for a tool's arguments and results."""

    model_config = ConfigDict(frozen=True, extra="forbid")


class StoredModel(FrozenModel):
    """A model whose stored values may have fields that a later release has removed. It ignores those."""

    model_config = ConfigDict(extra="ignore")


class EffectKind(StrEnum):
    """What a tool does to the world.

    Attributes:
        READ: It changes nothing.
        COMPENSABLE: Its change can be undone.
        IRREVERSIBLE: Its change is permanent.
    """

    READ = "read"
    COMPENSABLE = "compensable"
    IRREVERSIBLE = "irreversible"


class CallOutcome(StrEnum):
    """The outcome of a forward call.

    Attributes:
        DONE: It succeeded.
        REFUSED: It certainly had no effect.
        UNKNOWN: It may have taken effect.
    """

    DONE = "done"
    REFUSED = "refused"
    UNKNOWN = "unknown"


class Principal(FrozenModel):
    """The user and tenant on whose behalf a saga runs. The code that starts the saga sets it; a model can't.

    Attributes:
        user: The id of the person, if known: up to 255 printable characters, such as an e-mail address.
        tenant: The id of the organization, whose sagas share a daily limit.
        is_pseudonym: Whether these are stored names, of which one is a pseudonym; for internal use.
    """

    user: AccountId | None = None
    tenant: AccountId = "default"
    is_pseudonym: bool = Field(default=False, exclude_if=lambda is_pseudonym: not is_pseudonym, repr=False)

    @classmethod
    def from_stored(cls, user: str | None, tenant: str) -> Principal:
        """The principal whose stored names a row or a workflow has; for internal use."""
        is_pseudonym = any(name != stored_name(name) for name in (user, tenant) if name)
        return cls(user=user, tenant=tenant, is_pseudonym=is_pseudonym)

    @property
    def stored(self) -> Principal:
        """The principal as it appears wherever nothing is encrypted or erased; for internal use."""
        if self.is_pseudonym:
            return self
        return self.from_stored(self.user and stored_name(self.user), stored_name(self.tenant))


ANONYMOUS = Principal()

OnBehalfOf = Annotated[Principal, Field(exclude_if=lambda principal: principal == ANONYMOUS)]
"""A ``Principal`` field that is not serialised when anonymous, to save space in every stored step."""

RecordedContext = tuple[tuple[str, str], ...]
"""The names of the values that an application had set at a call, each with its value as JSON, or "" if unrecorded.

It also has the time zones of the call's arguments.
"""


class ObjectSnapshot(FrozenModel):
    """What a saga has read of the object of a call, so that its undo can tell the call's change from later ones.

    Attributes:
        before: The object's fields before the call; None if it did not exist.
        after: Its fields after the call; None if it was gone. For an update, both then have only those that differ.
        has_after: False until the call has answered, and its object has been read again.
        version: The object's version before the call, until then.
        showed_no_change: The call has answered, but the read after it lacked the change that was to be expected.
    """

    before: JsonObject | None = None
    after: JsonObject | None = None
    has_after: bool = False
    version: JsonValue = Field(default=None, exclude_if=lambda version: version is None)
    showed_no_change: bool = Field(default=False, exclude_if=lambda showed_no_change: not showed_no_change)

    @property
    def changed_nothing(self) -> bool:
        """Whether the object is known to have had the call's values already."""
        return self.has_after and self.before == self.after


OptionalSnapshot = Annotated[ObjectSnapshot | None, Field(default=None, exclude_if=lambda value: value is None)]
"""Set for a restorable tool; not serialised otherwise."""


class ProbeBaseline(FrozenModel):
    """What tells a call's effect from equal ones, if its probe looks for values (``saga/execution/attribution.py``).

    Attributes:
        lock: The lock at which equal calls take turns.
        earlier: The digests of the ids of the equal effects before the call; None if these are not known.
        own: Once the call has succeeded, the digest of its effect's id, or else of its record.
        is_own_an_id: Which of the two it is. A record may change, so only a missing id proves that the effect is gone.
        was_seen: Whether the probe has shown the effect after the call, so that no lag can hide it from then on.
    """

    lock: str
    earlier: tuple[str, ...] | None = None
    own: str = ""
    is_own_an_id: bool = False
    was_seen: bool = False


RETRANSMISSION_TIME = timedelta(minutes=2)
"""Linux retransmits the request of a closed socket for about 100 seconds (``tcp_orphan_retries``)."""

_RetransmissionTime = Annotated[timedelta, Field(ge=timedelta(), exclude_if=lambda time: time == RETRANSMISSION_TIME)]


class StepContext(StoredModel):
    """The context of one call to a tool, its undo or its probe.

    ``key`` is the idempotency key to send to the provider, a UUID. An undo has a key of its own, and finds the call's
    in ``step_key``. Keys are the same in every attempt, replay and reset, and new if the saga's id is used again.

    Attributes:
        saga_id: The saga that makes the call.
        step_no: The step's number in it, from 1.
        key: The idempotency key to send to the provider.
        execution: Distinguishes sagas that reuse an id.
        attempt: The number of this attempt, from 1.
        resends: How often the call was resent without a key, because its probe did not find it.
        undone_parts: How often a partial effect was undone before a resend. Each time, the tool gets new keys.
        resend_key: The key of that resend, in the context that a tool gets; for internal use.
        for_undo: Whether the call is resent only because its undo needs the result; for internal use.
        principal: The user and tenant on whose behalf it runs.
        started_by: Who has started the saga, if not its principal, as for a line of an operator's batch.
        session: The conversation, if there is one.
        request: The id that a client gave to the call.
        agent: The agent that chose the call, if any.
        rule: The policy's rule that allowed the call; empty if only its provider's listing shows the call.
        continues_kept: Whether an earlier saga has kept the calls that its run made before; for internal use.
        undeclared: The tools that have run outside its saga; for internal use.
        reservation: The number of the step that counts its price against a daily limit; for internal use.
        locks: The step's locks.
        holds_back: The steps whose undos wait while this update may still land; for internal use.
        reference: The provider's id for the call, if it was ``Pending``.
        undo_reference: The provider's id for the undo, while that is ``Pending``.
        context: What another process knows of the call's context variables and ``configurable``; for internal use.
        queue: The task queue of the process that makes the call, if that is not any worker; for internal use.
        environment: The digest of that process's working folder, if its application has no name; for internal use.
        snapshot: What the saga has read of the call's object; for internal use.
        baseline: What its probe has found before the call; for internal use.
        retransmission_time: That of its ``SagaOptions``, which a recovery may not know; for internal use.
        traceparent: The W3C trace context of the run that made the call; empty if it is not traced.
        overwrite: In an undo, the fingerprint of the conflict that an operator has decided to overwrite.
        may_be_redone: In an undo, whether an equal effect may be the user's own: they have learned that the call
            failed, and may have made up for it. For internal use.
        has_answered: In a probe or an undo, whether the call has returned something that nothing has confirmed. It may
            then have had an effect with other values. For internal use.
    """

    saga_id: str
    step_no: int = Field(ge=1)
    key: str
    execution: str = Field(default="", exclude_if=lambda execution: not execution)
    attempt: int = Field(default=1, ge=1)
    resends: int = Field(default=0, exclude_if=lambda resends: not resends)
    undone_parts: int = Field(default=0, exclude_if=lambda parts: not parts)
    resend_key: str = Field(default="", exclude=True, repr=False)
    for_undo: bool = Field(default=False, exclude_if=lambda for_undo: not for_undo)
    principal: OnBehalfOf = ANONYMOUS
    started_by: Principal | None = Field(default=None, exclude_if=lambda starter: starter is None)
    session: str | None = None
    request: str | None = Field(default=None, exclude_if=lambda request: request is None)
    agent: str | None = Field(default=None, pattern=ID_PATTERN)
    rule: str = "allowlist"
    continues_kept: bool = Field(default=False, exclude_if=lambda continues_kept: not continues_kept)
    undeclared: tuple[str, ...] = Field(default=(), exclude_if=lambda undeclared: not undeclared)
    reservation: int | None = Field(default=None, exclude_if=lambda reservation: reservation is None)
    locks: tuple[str, ...] = Field(default=(), exclude_if=lambda locks: not locks)
    holds_back: tuple[int, ...] = Field(default=(), exclude_if=lambda steps: not steps)
    reference: str | None = Field(default=None, exclude_if=lambda reference: reference is None)
    undo_reference: str | None = Field(default=None, exclude_if=lambda reference: reference is None)
    context: RecordedContext = Field(default=(), exclude_if=lambda context: not context)
    queue: str | None = Field(default=None, exclude_if=lambda queue: queue is None)
    environment: tuple[tuple[str, str], ...] = Field(default=(), exclude_if=lambda environment: not environment)
    snapshot: ObjectSnapshot | None = Field(default=None, exclude=True, repr=False)
    baseline: ProbeBaseline | None = Field(default=None, exclude_if=lambda baseline: baseline is None)
    retransmission_time: _RetransmissionTime = RETRANSMISSION_TIME
    traceparent: str = Field(default="", exclude_if=lambda traceparent: not traceparent)
    overwrite: str | None = Field(default=None, exclude_if=lambda overwrite: overwrite is None)
    may_be_redone: bool = Field(default=False, exclude_if=lambda may_be_redone: not may_be_redone)
    has_answered: bool = Field(default=False, exclude_if=lambda has_answered: not has_answered)

    @property
    def step_key(self) -> str:
        """The idempotency key of the forward call."""
        parsed = parse_key(self.key)
        return self.resend_key or (parsed.call_key if parsed else self.key)

    @property
    def is_extra_effect(self) -> bool:
        """Whether the step stands for a second effect of another step, whose key it has; for internal use."""
        parsed = parse_key(self.key)
        return parsed is not None and parsed.step_no != self.step_no

    @property
    def is_orphan(self) -> bool:
        """Whether no saga has recorded the call; for internal use."""
        return not self.rule

    def for_tool(self) -> StepContext:
        """Return the context as a tool's functions see it; for internal use.

        Say a charge was refunded, because the rest of its call was missing. Under its old key, the provider would only
        replay that charge, and the next undo would refund it again. So the resend gets a new key, as does its undo.
        """
        if not self.undone_parts or self.resend_key:
            return self
        resend_key = resend_key_of(self.step_key, self.undone_parts)
        is_undo = self.key != self.step_key
        return self.model_copy(update={"key": self.key if is_undo else resend_key, "resend_key": resend_key})

    @property
    def step_id(self) -> str:
        """The step's name in logs and traces: ``<saga id>:<execution>:<step_no>``."""
        return str(StepId(self.saga_id, self.execution, self.step_no))


class PayloadRef(FrozenModel):
    """The digests that replace a step's arguments and result when these are too large to pass on from its history."""

    args: str
    result: str | None


OptionalPayloadRef = Annotated[PayloadRef | None, Field(default=None, exclude_if=lambda value: value is None)]
"""Set where a step's arguments and result are left out; not serialised otherwise."""

Sender = Annotated[AccountId | None, Field(default=None, exclude_if=lambda name: name is None)]
"""The account of the person who sent a message or a batch; not serialised if unknown."""


class UndoResult(FrozenModel):
    """The result of an undo.

    Attributes:
        effective: False if there was nothing to undo.
        detail: An explanation, for people.
    """

    effective: bool
    detail: Text = ""


class ProbeAnswer(StrEnum):
    """Whether a call took effect, according to its probe.

    Attributes:
        LANDED: The provider has the call's effect.
        NOT_LANDED: The provider does not have it.
        INCOMPLETE: It has only a part of the effect.
        UNKNOWN: The probe can't tell.
    """

    LANDED = "landed"
    NOT_LANDED = "not_landed"
    INCOMPLETE = "incomplete"
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class ProbeResult[ResultT: BaseModel]:
    """The result of a probe.

    Attributes:
        answer: Whether the call took effect.
        result: The call's result, if it did.
        failure: The reason, if the call has failed permanently.
        matches: The new records of a probe that returns ``Matches``, by the digests of their ids; for internal use.
    """

    answer: ProbeAnswer
    result: ResultT | None = None
    failure: str = ""
    matches: Mapping[str, BaseModel] = field(default_factory=dict[str, BaseModel])


HEAL_FOR = timedelta(hours=24)

INTERACTIVE_RECOVERY_TIMEOUT = timedelta(seconds=30)
BACKGROUND_RECOVERY_TIMEOUT = timedelta(minutes=15)
"""The default ``recovery_timeout`` of a run for which a person waits, and of a batch's line.

The second outlasts the default wait before a call without a key is resent, also after the loss of its worker.
"""


class SagaOptions(FrozenModel):
    """How a saga runs; travels in the workflow's start input.

    Attributes:
        recovery_timeout: How long a call is retried or probed after its first fault, before the saga rolls back. By
            default 30 seconds, and 15 minutes for a batch's line. With zero, only three quick, safe attempts are made.
            Unless it is zero, it is also how long a call waits for one holder of a lock.
        retransmission_time: How long the network may still deliver a request after its client has given up. Zero is
            true only if all providers are on this machine.
        max_attempts: The most attempts at a call whose tool sets no such limit.
        heal_for: How long an unavailable undo is retried in the background before the saga needs attention.
        visibility: Whether the search attribute ``SagaState`` is set, which recovery needs. Switch it off only if the
            server has no such attribute (a workflow on the time-skipping test server hangs on it).
        approver: The public key (Ed25519, base64) that must sign decisions about approvals and residuals. Set it where
            others can send updates to Temporal too, as on a shared machine's development server.
    """

    recovery_timeout: timedelta | None = Field(default=None, ge=timedelta(), exclude_if=lambda time: time is None)
    retransmission_time: _RetransmissionTime = RETRANSMISSION_TIME
    max_attempts: int | None = Field(default=None, ge=1, le=100, exclude_if=lambda attempts: attempts is None)
    heal_for: timedelta = Field(default=HEAL_FOR, ge=timedelta(), exclude_if=lambda time: time == HEAL_FOR)
    visibility: bool = True
    approver: str = Field(default="", exclude_if=lambda approver: not approver)

    @property
    def recovery_time(self) -> timedelta:
        """The ``recovery_timeout``, or else the default of a saga for which a person waits."""
        return INTERACTIVE_RECOVERY_TIMEOUT if self.recovery_timeout is None else self.recovery_timeout

    @property
    def lock_timeout(self) -> timedelta:
        """How long a call waits for one holder of a lock.

        A ``recovery_timeout`` of zero doesn't apply: sagas that merely overlap would be refused without any fault.
        """
        return self.recovery_timeout or INTERACTIVE_RECOVERY_TIMEOUT
