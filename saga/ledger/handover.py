"""What a new segment of a saga's ledger starts with: the whole saga, and why it has to be undone, if it has."""

from datetime import datetime
from operator import not_

from pydantic import Field

from countermand.saga.audit.entries import Actor
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.reports import CauseKind, RollbackCause, SagaState
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.types import ANONYMOUS, FrozenModel, JsonObject, Principal, SagaOptions, StoredModel


def is_caused_by(kind: CauseKind, cause: RollbackCause | None) -> bool:
    """Whether a saga has failed, and its cause is of this kind."""
    return cause is not None and cause.kind is kind


class RecoveryTrigger(StoredModel):
    """The saga's workflow closed before the saga ended."""

    closed_as: str = Field(description="The status of the saga's workflow, in lower case.")
    found: SagaState = Field(description="The saga's state when its workflow closed.")
    run_id: str = Field(default="", description="The newest run of the saga's workflow when its histories were read.")


class RevocationJobRef(FrozenModel):
    """The job of which a revocation is a part: who has asked for it, and for which sagas."""

    id: str
    requester: Actor
    selection: str


class RevocationTrigger(FrozenModel):
    """Who requested the revocation of a committed saga."""

    by: str = Field(description="Identifies the request: a repeated one has the same value.")
    actor: Actor = Field(description="The person, as the audit log names people.")
    job: RevocationJobRef | None = Field(default=None, exclude_if=lambda job: job is None)
    absent: dict[int, datetime] = Field(
        default={}, exclude_if=not_, description="By step: when a preview began that found none of its values."
    )


class StoppedSaga(FrozenModel):
    """A saga whose run was kept, or has stopped after its pivot, as the workflow that continues the run gets it.

    Attributes:
        steps: All its steps, in order.
        repeated: The numbers of the steps that have only got an earlier result, by ``once_per``.
        tools: The descriptions of their tools, by name.
        client_state: What its clients have stored.
        results_in: By the identity of each call that is done, the run of its workflow that has the result.
        is_paused: Whether its last client has left on purpose, so that the client state is complete.
    """

    steps: tuple[RecordedStep, ...]
    repeated: tuple[int, ...]
    tools: dict[str, ToolDescriptor]
    client_state: JsonObject
    results_in: dict[str, str]
    is_paused: bool


class HandBack(FrozenModel):
    """Asks a segment to end by starting the saga's own workflow again, with this input and this memo."""

    input: JsonObject
    memo: JsonObject


class Handover(FrozenModel):
    """The input of ``SettleSaga``.

    Attributes:
        saga_id: The name under which the saga is reported, audited and recorded.
        cause: Why the saga did not commit, or was reopened.
        steps: Those that may still have an effect, and are not settled, are its residuals.
        final_state: The saga's state once no residual is left; by default that of a finished rollback.
        why: Set if the segment has to begin the rollback. ``reason`` then goes to the audit log.
        principal: The saga's owner, if it has no step that names one.
        started: When the saga began, if that is known.
        hand_back: Set if the segment only takes its number, so that no revocation can, and then hands the saga back.
    """

    saga_id: str
    cause: RollbackCause | None = None
    steps: tuple[RecordedStep, ...]
    final_state: SagaState | None = None
    why: RecoveryTrigger | RevocationTrigger | None = None
    reason: str = ""
    principal: Principal = ANONYMOUS
    started: datetime | None = None
    options: SagaOptions = SagaOptions()
    hand_back: HandBack | None = Field(default=None, exclude_if=lambda request: request is None)

    @property
    def is_revoked(self) -> bool:
        """Whether the saga had committed before it was undone."""
        return is_caused_by(CauseKind.REVOKED, self.cause)

    @property
    def owner(self) -> Principal:
        """On whose behalf the saga has run."""
        return self.steps[0].call.principal if self.steps else self.principal
