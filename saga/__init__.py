"""The guarantees: sagas and their steps, compensation, recovery, governance and audit."""

from countermand.saga.model.errors import (
    CountermandError,
    SagaFailed,
    SagaRolledBack,
    ToolDeclarationError,
    ToolError,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.plan import Plan, PlannedStep
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import (
    Cause,
    CauseKind,
    ProbeAnswer,
    Probed,
    SagaOptions,
    SagaReport,
    SagaState,
    StepContext,
    Undone,
)
from countermand.saga.planned import PlannedSaga
from countermand.saga.transaction import Saga, transaction

__all__ = [
    "Cause",
    "CauseKind",
    "CountermandError",
    "Plan",
    "PlannedSaga",
    "PlannedStep",
    "ProbeAnswer",
    "Probed",
    "Saga",
    "SagaFailed",
    "SagaOptions",
    "SagaReport",
    "SagaRolledBack",
    "SagaState",
    "StepContext",
    "Tool",
    "ToolDeclarationError",
    "ToolError",
    "ToolRefused",
    "ToolUnavailable",
    "Undone",
    "transaction",
]
