"""What an operator reads about a saga, on the command line and on the page: why it is in its state, and what to do."""

from collections.abc import Iterable, Mapping, Sequence

from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision, ResidualDecisionResult
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.exception_formatting import as_title, in_plain_words
from countermand.saga.model.reports import CauseKind, Residual, ResidualStatus, RollbackCause, SagaState
from countermand.saga.model.types import FrozenModel
from countermand.saga.recovery.residuals import NEED_A_REASON

_MEANINGS = {
    None: "Its workflow has not reported a state.",
    SagaState.OPEN: "It has not ended yet.",
    SagaState.COMPENSATING: "Its steps are being undone.",
    SagaState.COMMITTED: "It was completed, and its steps are in effect.",
    SagaState.KEPT: "It was not completed, but its finished steps stay in effect.",
    SagaState.COMPENSATED: "Nothing of it remains in effect.",
    SagaState.PARTLY_COMPENSATED: "It is undone as far as it will be.",
    SagaState.NEEDS_ATTENTION: "It can't end without a person.",
}

_NEXT_STEPS = {
    None: "Look again while one of its workers runs.",
    SagaState.OPEN: "Wait, or give one of its steps what it waits for. Don't order again.",
    SagaState.COMPENSATING: "Wait: the rollback continues as long as a worker runs.",
    SagaState.COMMITTED: "Nothing needs doing. To take it back, revoke it.",
    SagaState.KEPT: "Have the rest ordered again, or revoke what was done.",
    SagaState.COMPENSATED: "Nothing needs doing. If it is still wanted, order it again.",
    SagaState.PARTLY_COMPENSATED: "No decision is open. Tell the customer what remains.",
    SagaState.NEEDS_ATTENTION: "Look each remaining step up at its provider, and decide it.",
}

_LABELS = {
    ResidualAction.RETRY: "Undo again",
    ResidualAction.KEEP: "Keep their change",
    ResidualAction.OVERWRITE: "Overwrite their change",
    ResidualAction.DONE_BY_HAND: "I undid it",
    ResidualAction.GIVE_UP: "Leave it",
    ResidualAction.ACCEPT: "Accept the order",
}

_LABELS_BY_STATUS = {
    ResidualStatus.WAITING: {ResidualAction.RETRY: "Undo out of order"},
    ResidualStatus.IN_EFFECT: {ResidualAction.RETRY: "Undo it"},
    ResidualStatus.IN_DOUBT: {ResidualAction.DONE_BY_HAND: "It has no effect"},
}

_LABELS_IF_NOT_UNDOABLE = {
    ResidualAction.RETRY: "Ask again",
    ResidualAction.KEEP: "Undo the other steps",
    ResidualAction.OVERWRITE: "Undo all steps",
}


class Guidance(FrozenModel):
    """A saga's state in sentences. ``cause`` is empty unless it has failed or was revoked; ``remains`` may be too."""

    meaning: str
    cause: str
    remains: str
    next_step: str


_WITHOUT_STEPS = {
    "no_effect": Guidance(
        meaning="It has changed nothing: its agent ended without a call that is in effect.",
        cause="",
        remains="",
        next_step="If something should have been done, correct the request, and order it again.",
    ),
    "undeclared": Guidance(
        meaning="It has called only undeclared tools, so nothing shows what it has changed, and nothing can undo that.",
        cause="",
        remains="",
        next_step="Look at those tools' providers before you order it again.",
    ),
}


class Offer(FrozenModel):
    """A decision that a saga would admit."""

    choice: ResidualAction
    label: str
    needs_reason: bool


def guidance_for(
    state: SagaState | None, cause: RollbackCause | None, residuals: Sequence[Residual], ending: str = ""
) -> Guidance:
    """Explain a saga. Its ``ending`` tells whether one that has committed has changed anything."""
    if state is SagaState.COMMITTED and ending in _WITHOUT_STEPS:
        return _WITHOUT_STEPS[ending]

    why = ""
    if cause is not None:
        verb = "was revoked" if cause.kind is CauseKind.REVOKED else "has stopped"
        why = f"It {verb}: {cause.for_operator().message.rstrip('.')}."

    parts = [as_title(residual.tool) for residual in residuals if residual.tool != RESERVE_LIMIT]
    if state is SagaState.PARTLY_COMPENSATED:
        parts += [f"anything that {as_title(tool)} has changed" for tool in (cause.undeclared if cause else ())]
        parts = parts or ["what an earlier run has done"]
    is_unclear = any(residual.status is ResidualStatus.UNCLEAR for residual in residuals)
    heading = "Not known to be undone" if is_unclear else "Not undone"
    remains = f"{heading}: {', '.join(parts)}." if parts else ""
    return Guidance(meaning=_MEANINGS[state], cause=why, remains=remains, next_step=_NEXT_STEPS[state])


def offers_for(
    residuals: Iterable[Residual], admitted: Mapping[int, Iterable[ResidualAction]]
) -> dict[int, list[Offer]]:
    """Name the decisions that are admitted for each residual, by its step."""
    return {residual.step_no: _offers(residual, admitted.get(residual.step_no, ())) for residual in residuals}


def _offers(residual: Residual, admitted: Iterable[ResidualAction]) -> list[Offer]:
    labels = _LABELS | _LABELS_BY_STATUS.get(residual.status, {})
    if residual.conflict == NOT_UNDOABLE:
        labels |= _LABELS_IF_NOT_UNDOABLE
    return [Offer(choice=choice, label=labels[choice], needs_reason=choice in NEED_A_REASON) for choice in admitted]


def outcome_of(asked: ResidualDecision, result: ResidualDecisionResult) -> str:
    """Say what has come of a decision. If the step was decided before, the result is that of the earlier decision."""
    taken = result.decision
    if (taken.by, taken.choice) == (asked.by, asked.choice):
        return in_plain_words(result.detail)
    return f"nothing was changed, because {taken.by} has already decided this step ({result.detail})"


def decision_in_words(result: ResidualDecisionResult) -> str:
    """Say who has decided what, and why."""
    decision = result.decision
    reason = f" ({decision.reason})" if decision.reason else ""
    return f"{decision.by} decided step {decision.step_no}{reason}: {in_plain_words(result.detail)}"
