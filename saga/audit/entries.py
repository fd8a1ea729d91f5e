"""Audit entries, as a saga's workflow collects them: who decided, which tool, the verdict, the outcome."""

import hashlib
import hmac
from typing import Annotated, Literal

from pydantic import (
    AwareDatetime,
    BaseModel,
    Field,
    JsonValue,
    PlainSerializer,
    SerializationInfo,
    StringConstraints,
    model_validator,
)

from countermand.saga.model.reports import CauseKind, CompensationStatus, SagaState
from countermand.saga.model.serialization import canonical
from countermand.saga.model.types import ANONYMOUS, CallOutcome, EffectKind, FrozenModel, OnBehalfOf
from countermand.saga.model.user_accounts import STORED_NAME

HAS_LOG = "countermand.has_audit_log"
"""Workflows find this name in ``workflow.extern_functions()`` if their worker has an audit log."""


def digest(value: BaseModel | JsonValue) -> str:
    """The digest of a value: ``sha256:`` and the SHA-256 of its canonical JSON, in hexadecimal."""
    plain: JsonValue = value.model_dump(mode="json") if isinstance(value, BaseModel) else value
    return "sha256:" + hashlib.sha256(canonical(plain)).hexdigest()


def salted(value: str, salt: bytes) -> str:
    """A digest as the log stores it: keyed with the saga's salt (HMAC-SHA-256, RFC 2104)."""
    return "hmac-sha256:" + hmac.new(salt, value.encode(), hashlib.sha256).hexdigest()


def _with_salt(value: str, info: SerializationInfo[bytes | None]) -> str:
    """Serialize a digest: salted if the caller has passed a salt as the context, and otherwise as it is."""
    return value if info.context is None else salted(value, info.context)


Salted = Annotated[
    str, StringConstraints(pattern=r"^(hmac-)?sha256:[0-9a-f]{64}$"), PlainSerializer(_with_salt, return_type=str)
]
"""The digest of a value that may be personal or secret.

The workflow holds the plain ``digest``, since its history contains the data anyway. Dumping with a salt as the context
makes it ``salted``, which is what the log stores: a plain digest of a phone number can be found by trying all numbers.
"""

Actor = Annotated[
    str,
    StringConstraints(pattern=f"^((agent|customer|operator):{STORED_NAME}|user|waiver|executor|guard|janitor)$"),
]
"""Who acted. A person is named by their account, never by an e-mail address.

``customer``: the one on whose behalf the saga runs; ``user``: the same, without an account. ``waiver``: code waived an
approval.
"""

Ruling = Literal["allowed", "refused", "needs_approval"]

RuleName = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9._:/-]{1,128}$")]
"""A rule's name, never free text: free text may quote a user."""


class EntryBase(FrozenModel):
    """Fields of every entry. ``seq`` counts from 1 within one ``SagaAuditEntries``; ``time`` is workflow time.

    At least one entry of each receipt names the stored ``tenant``, so that a tenant's export can have all its receipts.
    """

    seq: int = Field(ge=1)
    time: AwareDatetime
    actor: Actor
    tenant: str | None = Field(default=None, exclude_if=lambda tenant: tenant is None)


class MessageEntry(EntryBase):
    """A person (the actor) sent the message that the saga acts on."""

    kind: Literal["message"] = "message"
    text: Salted


class DecisionEntry(EntryBase):
    """An agent (the actor) decided: its model received the prompt and returned the reply."""

    kind: Literal["decision"] = "decision"
    model: str
    prompt: Salted
    reply: Salted | None = None


class VerdictEntry(EntryBase):
    """The guard's verdict on a call, before the call becomes a step.

    ``step_no`` is None if the call was refused before it became a step. ``tool`` is empty if the model called an
    unknown tool: a made-up name may quote a user.
    """

    kind: Literal["verdict"] = "verdict"
    step_no: int | None = Field(default=None, ge=1)
    tool: str
    args: Salted
    rule: RuleName
    verdict: Ruling
    principal: OnBehalfOf = ANONYMOUS


class ApprovalEntry(EntryBase):
    """A person approved a step or refused it, the request expired, or code waived the approval."""

    kind: Literal["approval"] = "approval"
    step_no: int = Field(ge=1)
    granted: bool
    reason: Salted | None = None


class StepEntry(EntryBase):
    """A step was registered. From here on its call may have an effect."""

    kind: Literal["step"] = "step"
    step_no: int = Field(ge=1)
    key: str
    tool: str
    effect: EffectKind
    args: Salted


class OutcomeEntry(EntryBase):
    """The outcome of a step's forward call. ``repeated``: it was not made, and got the result of an earlier one."""

    kind: Literal["outcome"] = "outcome"
    step_no: int = Field(ge=1)
    key: str
    outcome: CallOutcome
    result: Salted | None = None
    repeated: bool = Field(default=False, exclude_if=lambda repeated: not repeated)


class UndoEntry(EntryBase):
    """The outcome of a step's compensation. ``undo_no`` is its position in the rollback, from 1.

    ``verified``: the tool's probe no longer finds the effect.
    """

    kind: Literal["undo"] = "undo"
    step_no: int = Field(ge=1)
    undo_no: int = Field(ge=1)
    key: str
    compensation: CompensationStatus
    verified: bool = False


class RecoveryEntry(EntryBase):
    """The janitor found a saga whose workflow closed without finishing it, and recovers it."""

    kind: Literal["recovery"] = "recovery"
    closed_as: Literal["terminated", "timed_out", "failed", "canceled", "completed", "continued_as_new"]
    found: SagaState


class ResidualEntry(EntryBase):
    """An effect remains although its saga did not commit, or an operator decided on it. Giving up requires a reason."""

    kind: Literal["residual"] = "residual"
    step_no: int = Field(ge=1)
    key: str
    tool: str
    decision: Literal["left", "retry", "keep", "overwrite", "done_by_hand", "give_up", "accept"]
    reason: Salted | None = None

    @model_validator(mode="after")
    def _giving_up_is_explained(self) -> ResidualEntry:
        if self.decision in {"give_up", "accept"} and self.reason is None:
            raise ValueError("reason: required to give up a residual, or to accept it")
        return self


class RevokeEntry(EntryBase):
    """A committed saga was revoked. A ``job`` adds one entry for its requester, and one for whoever else confirmed."""

    kind: Literal["revoke"] = "revoke"
    reason: Salted | None = None
    job: str | None = Field(default=None, exclude_if=lambda job: job is None)
    selection: Salted | None = Field(default=None, exclude_if=lambda selection: selection is None)


class RestoreEntry(EntryBase):
    """An operator declared that the log before this entry is a restored backup. It belongs to no saga."""

    kind: Literal["restore"] = "restore"


class CloseEntry(EntryBase):
    """The saga closed, or closed again after a recovery, a revocation or the end of its residuals."""

    kind: Literal["close"] = "close"
    state: Literal[
        SagaState.COMMITTED,
        SagaState.KEPT,
        SagaState.COMPENSATING,
        SagaState.COMPENSATED,
        SagaState.PARTLY_COMPENSATED,
        SagaState.NEEDS_ATTENTION,
    ]
    cancelled: bool = False
    cause: CauseKind | None = None
    cause_step: int | None = None
    message: Salted | None = None


AuditEntry = Annotated[
    MessageEntry
    | DecisionEntry
    | VerdictEntry
    | ApprovalEntry
    | StepEntry
    | OutcomeEntry
    | UndoEntry
    | RecoveryEntry
    | ResidualEntry
    | RevokeEntry
    | RestoreEntry
    | CloseEntry,
    Field(discriminator="kind"),
]


class SagaAuditEntries(FrozenModel):
    """The append activity's input: a saga's entries, in order."""

    saga_id: str = Field(min_length=1, max_length=256)
    entries: tuple[AuditEntry, ...] = Field(min_length=1)

    @model_validator(mode="after")
    def _numbered_from_one(self) -> SagaAuditEntries:
        for position, entry in enumerate(self.entries, start=1):
            if entry.seq != position:
                raise ValueError(f"entries: entry {position} of saga {self.saga_id!r} has seq {entry.seq}")
        return self
