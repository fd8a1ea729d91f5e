"""How a turn ended: the final state of its saga, and whether a committed one had any effect."""

from datetime import datetime
from enum import StrEnum

from countermand.saga.model.reports import SagaState


class TurnOutcome(StrEnum):
    """How a turn, or a line of a batch, ended.

    Attributes:
        COMMITTED: It committed, and its effects remain.
        KEPT: It failed, and its finished calls stay in effect, as its graph's ``rollback`` says.
        NO_EFFECT: It committed without a lasting effect, as when it only answers a question.
        UNDECLARED: As ``NO_EFFECT``, but it has called undeclared tools, which may have had effects. Only a line of a
            batch has this outcome.
        COMPENSATING: Its rollback is still under way.
        COMPENSATED: It was rolled back, and every effect is known to be gone.
        NEEDS_ATTENTION: Effects may remain, and an operator has to decide.
        OPEN: Its saga waits for the next message.
        REVOKED: It committed, and was undone completely later. Only a line of a batch has this outcome.
        PARTLY_COMPENSATED: It was undone later, except for effects that stay.
    """

    COMMITTED = "committed"
    KEPT = "kept"
    NO_EFFECT = "no_effect"
    UNDECLARED = "undeclared"
    COMPENSATING = "compensating"
    COMPENSATED = "compensated"
    NEEDS_ATTENTION = "needs_attention"
    OPEN = "open"
    REVOKED = "revoked"
    PARTLY_COMPENSATED = "partly_compensated"

    @property
    def executed(self) -> bool:
        """Whether effects of the turn may remain, in which case it must not run again."""
        return self not in {TurnOutcome.NO_EFFECT, TurnOutcome.COMPENSATED, TurnOutcome.REVOKED}

    @property
    def saga_state(self) -> SagaState:
        """The state of a saga with this outcome."""
        renamed = {
            TurnOutcome.NO_EFFECT: SagaState.COMMITTED,
            TurnOutcome.UNDECLARED: SagaState.COMMITTED,
            TurnOutcome.REVOKED: SagaState.COMPENSATED,
        }
        return renamed.get(self) or SagaState(self)


def turn_outcome_of(state: SagaState, *, no_effect: bool) -> TurnOutcome:
    """The outcome of a turn whose saga closed in ``state``; a saga that was left open needs attention."""
    if state is SagaState.OPEN:
        return TurnOutcome.NEEDS_ATTENTION
    if state is SagaState.COMMITTED and no_effect:
        return TurnOutcome.NO_EFFECT
    return TurnOutcome(state)


def ending_of(state: SagaState, open_until: datetime | None, *, no_effect: bool, undeclared: bool) -> TurnOutcome:
    """The outcome of a turn, from the fields of its result."""
    if no_effect and undeclared:
        return TurnOutcome.UNDECLARED
    return TurnOutcome.OPEN if open_until else turn_outcome_of(state, no_effect=no_effect)
