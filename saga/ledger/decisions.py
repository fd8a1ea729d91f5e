"""What an operator can decide about a residual, and what comes of it."""

from enum import StrEnum

from pydantic import Field

from countermand.saga.audit.signatures import Signature
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.serialization import canonical
from countermand.saga.model.types import FrozenModel, Text
from countermand.saga.model.user_accounts import STORED_NAME


class ResidualAction(StrEnum):
    """What an operator does about a residual.

    Attributes:
        RETRY: Run the undo again.
        KEEP: In a conflict, leave the other change in place, and continue the rollback.
        OVERWRITE: In a conflict, undo the call all the same, unless the values have changed again.
        DONE_BY_HAND: Vouch that the effect is gone; this requires a reason. It fails while the tool's probe finds it.
        GIVE_UP: Leave the effect in place, so that the saga ends as partly compensated; this requires a reason.
        ACCEPT: Count a saga as committed, with all its steps, if it has stopped because one of them is irreversible or
            can no longer be undone; this requires a reason.
    """

    RETRY = "retry"
    KEEP = "keep"
    OVERWRITE = "overwrite"
    DONE_BY_HAND = "done_by_hand"
    GIVE_UP = "give_up"
    ACCEPT = "accept"


class ResidualDecision(FrozenModel):
    """An operator's decision about one residual; pass it to ``decide``.

    Attributes:
        step_no: The residual's step.
        choice: What to do.
        by: The operator's account.
        reason: Required to vouch, to give up or to accept.
        despite_probe: Vouch also if the tool's probe still finds the effect, since it can't see an undo by hand.
        signature: Set by ``decide`` if it is given a signer.
    """

    step_no: int = Field(ge=1)
    choice: ResidualAction
    by: str = Field(pattern=f"^{STORED_NAME}$")
    reason: str = Field(default="", max_length=1000)
    despite_probe: bool = Field(default=False, exclude_if=lambda despite: not despite)
    signature: Signature = ""

    def signed_content(self, saga_id: str) -> bytes:
        """Return the bytes to sign: all other fields, and the saga's id."""
        return canonical({**self.model_dump(mode="json", exclude={"signature"}), "saga": saga_id})


class ResidualDecisionResult(FrozenModel):
    """The result of an operator's decision.

    Attributes:
        decision: The decision.
        settled: False if the step needs another decision, as after a retry that failed.
        detail: What happened, for people.
    """

    decision: ResidualDecision
    settled: bool
    detail: Text

    @property
    def probe_objects(self) -> bool:
        """Whether an undo by hand was not recorded, because the tool's probe still finds the effect."""
        return self.decision.choice is ResidualAction.DONE_BY_HAND and not self.settled


class ResidualsReport(FrozenModel):
    """A saga's report, the decisions that a segment of its ledger has taken, and by step those that it would admit."""

    saga: SagaReport
    decisions: tuple[ResidualDecisionResult, ...] = ()
    choices: dict[int, tuple[ResidualAction, ...]] = Field(default={}, exclude_if=lambda choices: not choices)
