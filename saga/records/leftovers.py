"""What a revocation leaves of an order that is undone all the same, such as its confirmation e-mail."""

from collections.abc import Sequence
from typing import Protocol

from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.reports import CauseKind, Residual, RollbackCause, SagaState
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome


def is_mere_trace(step: RecordedStep, tools: Toolset) -> bool:
    """Whether a step is done, and its tool declares ``only_informs``. It is void once its order is undone.

    Nothing else shows that. A free call may be a delivery, which an edit must not repeat unasked.
    """
    tool = tools.find(step.tool)
    return tool is not None and tool.only_informs and step.outcome is CallOutcome.DONE


class _EndedSaga(Protocol):
    """A saga as its record, or a reader of its ledger, has it."""

    @property
    def state(self) -> SagaState | None: ...
    @property
    def cause(self) -> RollbackCause | None: ...
    @property
    def residuals(self) -> Sequence[Residual]: ...
    @property
    def steps(self) -> Sequence[RecordedStep]: ...


def leaves_only_traces(saga: _EndedSaga, tools: Toolset) -> bool:
    """Whether a saga was revoked, and is ``partly_compensated`` only for such steps. People then read "revoked"."""
    cause = saga.cause
    if saga.state is not SagaState.PARTLY_COMPENSATED or cause is None or cause.kind is not CauseKind.REVOKED:
        return False
    traces = {step.no for step in saga.steps if is_mere_trace(step, tools)}
    left = {residual.step_no for residual in saga.residuals}
    return bool(left) and left <= traces and not cause.undeclared
