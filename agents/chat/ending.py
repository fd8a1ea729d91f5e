"""How a turn ended: the final state of its saga, and whether a committed one had any effect."""

from enum import StrEnum

from countermand.saga.model.reports import SagaState


class Ending(StrEnum):
    """How a turn, or a line of a batch, ended.

    Attributes:
        COMMITTED: It committed, and its effects remain.
        KEPT: It failed, and its finished calls stay in effect, as its graph's ``rollback`` says.
        NO_EFFECT: It committed without a lasting effect, as when it only answers a question.
        COMPENSATING: Its rollback is still under way.
        COMPENSATED: It was rolled back, and every effect is known to be gone.
        NEEDS_ATTENTION: Effects may remain, and a person has to decide.
        OPEN: Its saga waits for the next message.
        REVOKED: It committed, and was undone completely later. Only a line of a batch has this ending.
        PARTLY_COMPENSATED: It was undone later, except for effects that stay. Only a line of a batch has this ending.
    """

    COMMITTED = "committed"
    KEPT = "kept"
    NO_EFFECT = "no_effect"
    COMPENSATING = "compensating"
    COMPENSATED = "compensated"
    NEEDS_ATTENTION = "needs_attention"
    OPEN = "open"
    REVOKED = "revoked"
    PARTLY_COMPENSATED = "partly_compensated"

    @property
    def placed(self) -> bool:
        """Whether effects of the turn may remain, in which case it must not run again."""
        return self not in {Ending.NO_EFFECT, Ending.COMPENSATED, Ending.REVOKED}

    @property
    def saga_state(self) -> SagaState:
        """The state of a saga with this ending."""
        renamed = {Ending.NO_EFFECT: SagaState.COMMITTED, Ending.REVOKED: SagaState.COMPENSATED}
        return renamed.get(self) or SagaState(self)


def ending_of(state: SagaState, *, no_effect: bool) -> Ending:
    """The ending of a turn whose saga closed in ``state``; a saga that was left open needs attention."""
    match state:
        case SagaState.COMMITTED:
            return Ending.NO_EFFECT if no_effect else Ending.COMMITTED
        case SagaState.KEPT:
            return Ending.KEPT
        case SagaState.COMPENSATED:
            return Ending.COMPENSATED
        case SagaState.COMPENSATING:
            return Ending.COMPENSATING
        case SagaState.PARTLY_COMPENSATED:
            return Ending.PARTLY_COMPENSATED
        case _:
            return Ending.NEEDS_ATTENTION
