"""Reads the workflows in which release 0.6 has continued a saga, as segments that come before segment 1.

They are ``recover/<saga id>`` and ``revoke/<saga id>`` of the type ``UndoSaga``, and ``residuals/<saga id>`` of the
type ``ResidualsWorkflow``. No worker runs them. One that is still open is terminated, and segment 1 continues it.
"""

import asyncio

from pydantic import ConfigDict
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionDescription

from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.temporal_queries import listed, quoted, read_start_input
from countermand.saga.ledger.events import Decided, Event
from countermand.saga.ledger.handover import Handover, RecoveryTrigger
from countermand.saga.model.ids import SEGMENTS_OF_0_6, SagaName, execution_of
from countermand.saga.model.reports import CauseKind, CompensationStatus, RollbackCause
from countermand.saga.model.types import CallOutcome

UNDO_SAGA = "UndoSaga"
TYPES_OF_0_6 = (UNDO_SAGA, "ResidualsWorkflow")

_FINISHED = (CallOutcome.DONE, CompensationStatus.NONE)

_CHANGED_NOTHING = ("not accepted", "not recorded", "it was already undone")


async def segments_of_0_6(client: Client, saga: SagaName, names: list[str]) -> list[WorkflowExecutionDescription]:
    """Describe a saga's runs of these workflows, oldest first. Their ids end in one of the ``names``."""
    ids = [f"{prefix}{name}" for name in names for prefix in SEGMENTS_OF_0_6]
    newest = [run for run in await asyncio.gather(*(describe_workflow(client, each) for each in ids)) if run]

    runs = {run.run_id: run for run in newest}
    for workflow_id in [run.id for run in newest]:
        for earlier in await listed(client, f"WorkflowId = {quoted(workflow_id)}"):
            if earlier.run_id not in runs and (run := await describe_workflow(client, workflow_id, earlier.run_id)):
                runs[run.run_id] = run
    of_saga = [run for run in runs.values() if await execution_in(client, run) == saga.execution]
    # After a reset, an open one may be older than one that has closed.
    return sorted(of_saga, key=lambda run: (run.close_time is None, run.start_time))


async def execution_in(client: Client, run: WorkflowExecution) -> str | None:
    """The execution for which one of these workflows was started. A recovery without steps names the saga's run."""
    start = await read_start_input(client, run.id, StoredHandover, run_id=run.run_id)
    if start.steps:
        return start.steps[0].call.execution
    return execution_of(start.why.run_id) if isinstance(start.why, RecoveryTrigger) else None


def is_void(event: Event) -> bool:
    """Whether an event is a decision that is stored as settled, although it has changed nothing. Only words say so."""
    return isinstance(event, Decided) and event.result.settled and event.result.detail.startswith(_CHANGED_NOTHING)


class StoredHandover(Handover):
    """The input of one of these workflows."""

    model_config = ConfigDict(extra="ignore")

    def upgraded(self, execution: str) -> Handover:
        """The input as it would be written now, with only the steps of one execution."""
        cause = self.cause
        if self.why is not None:
            kind = CauseKind.TERMINATED if isinstance(self.why, RecoveryTrigger) else CauseKind.REVOKED
            cause = RollbackCause(kind=kind, message=self.reason)
        keeps_calls = cause is not None and cause.kept
        steps = [
            step.changed(is_settled=keeps_calls and (step.outcome, step.compensation) == _FINISHED)
            for step in self.steps
            if step.call.execution == execution
        ]
        return self.model_copy(update={"cause": cause, "steps": tuple(steps)})
