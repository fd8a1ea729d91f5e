"""The metrics of sagas, by Temporal's meter, which records nothing while a history is replayed."""

from datetime import datetime

from temporalio import workflow

from countermand.saga.execution.step import SagaStep
from countermand.saga.model.reports import (
    SagaState,
)


def record_saga_metrics(state: SagaState, rollback_began: datetime | None) -> None:
    """Count a saga that has ended, and measure its rollback."""
    meter = workflow.metric_meter().with_additional_attributes({"state": state})
    meter.create_counter("countermand_sagas", "Sagas that have ended, by state.").add(1)
    if rollback_began is not None:
        rollback = meter.create_histogram_timedelta("countermand_rollback", "From the first undo to the saga's end.")
        rollback.record(workflow.now() - rollback_began)


def count_undo(step: SagaStep) -> None:
    """Count an undo by its outcome: ``done``, ``noop``, ``failed``, or ``pending`` if it will be retried."""
    undos = workflow.metric_meter().create_counter("countermand_undos", "Undos that have ended, by tool and outcome.")
    undos.add(1, {"tool": step.tool.name, "outcome": step.record.compensation})
