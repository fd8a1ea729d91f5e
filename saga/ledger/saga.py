"""A saga as its ledger has it."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime

from countermand.saga.ledger.decisions import ResidualDecisionResult
from countermand.saga.ledger.handover import Handover, RecoveryTrigger, RevocationTrigger, is_caused_by
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.reports import CauseKind, ReplacedCall, Residual, RollbackCause, SagaState
from countermand.saga.model.types import ANONYMOUS, Principal, SagaOptions

AFTER_BACKUP_NAME = "anything_after_the_backup"
"""The tool of the step that stands for whatever a saga did after a backup was taken."""


@dataclass(frozen=True, kw_only=True)
class RecordedSaga:
    """The fold of a saga's events.

    Attributes:
        id: The name under which it is reported.
        state: None if it publishes none.
        residuals: What it had left when its writer last said so.
        final_state: Its state once no residual is left, unless that is the state of a finished rollback.
        why: Set while its newest segment has a rollback to begin, for ``reason``.
        revocation: The request by which it was revoked, if it was.
        options: Set once it has been handed over.
        updated: The time of its last event.
    """

    id: str
    by_name: Mapping[StepName, RecordedStep] = field(default_factory=dict[StepName, RecordedStep])
    state: SagaState | None = None
    cause: RollbackCause | None = None
    residuals: tuple[Residual, ...] = ()
    replacements: tuple[ReplacedCall, ...] = ()
    final_state: SagaState | None = None
    decisions: tuple[ResidualDecisionResult, ...] = ()
    why: RecoveryTrigger | RevocationTrigger | None = None
    reason: str = ""
    revocation: RevocationTrigger | None = None
    principal: Principal = ANONYMOUS
    options: SagaOptions | None = None
    started: datetime | None = None
    updated: datetime | None = None

    @property
    def steps(self) -> tuple[RecordedStep, ...]:
        """The steps, in order."""
        return tuple(self.by_name[name] for name in sorted(self.by_name))

    @property
    def held(self) -> bool:
        """Whether a restore has held the saga, so that steps may be missing."""
        return any(name.tool == AFTER_BACKUP_NAME for name in self.by_name)

    @property
    def is_revoked(self) -> bool:
        """Whether the saga had committed before it was undone."""
        return self.revocation is not None or is_caused_by(CauseKind.REVOKED, self.cause)

    def handover(self, options: SagaOptions) -> Handover:
        """The input of a segment that continues where the last one has stopped."""
        return Handover(
            saga_id=self.id,
            cause=self.cause,
            steps=self.steps,
            final_state=self.final_state,
            why=self.why,
            reason=self.reason,
            principal=self.principal,
            started=self.started,
            options=options,
        )
