"""Whether a saga still holds its locks, from the state of its workflows; needs no worker."""

from temporalio.client import Client, WorkflowExecutionDescription, WorkflowExecutionStatus

from countermand.saga.history.ledgers import all_steps, describe_workflow
from countermand.saga.history.search_attributes import SAGA_STATE
from countermand.saga.model.reports import UNFINISHED, SagaState
from countermand.saga.model.workflow_ids import RECOVER, RESIDUALS, saga_id_of

_SETTLED = {SagaState.COMMITTED, SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED}
_CUT_OFF = {WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.TIMED_OUT}


async def holds_locks(client: Client, workflow_id: str) -> bool:
    """Whether a workflow, or one that continues it, may still undo a step. Undecided residuals count."""
    first = await describe_workflow(client, workflow_id)
    if first and _state(first) in _SETTLED:
        # An earlier saga with the same id may have left residuals.
        residuals = await describe_workflow(client, f"{RESIDUALS}{saga_id_of(workflow_id)}")
        return residuals is not None and residuals.status is WorkflowExecutionStatus.RUNNING
    if first and first.status is WorkflowExecutionStatus.RUNNING:
        return True
    # A workflow that completes has started its successor before, so none is missed in this order.
    saga_id, last = saga_id_of(workflow_id), first
    for prefix in (RECOVER, RESIDUALS):
        successor = await describe_workflow(client, f"{prefix}{saga_id}")
        if successor and not (last and successor.close_time and successor.close_time < last.start_time):
            last = successor
    if last is None or _state(last) in _SETTLED:
        return False
    if last.status is WorkflowExecutionStatus.RUNNING:
        return True
    # A saga that was cut off before its first call gets no recovery.
    return (last.status in _CUT_OFF or _state(last) in UNFINISHED) and bool(await all_steps(client, saga_id))


def _state(execution: WorkflowExecutionDescription) -> str | None:
    return execution.typed_search_attributes.get(SAGA_STATE)
