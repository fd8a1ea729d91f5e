"""Whether a saga still holds its locks, from the state of its workflows; needs no worker."""

from temporalio.client import Client, WorkflowExecutionDescription, WorkflowExecutionStatus

from countermand.saga.history.ledgers import describe_workflow
from countermand.saga.history.search_attributes import SAGA_STATE
from countermand.saga.model.types import UNFINISHED, SagaState
from countermand.saga.model.workflow_ids import RECOVER, RESIDUALS

_SETTLED = {SagaState.COMMITTED, SagaState.COMPENSATED}
_CUT_OFF = {WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.TIMED_OUT}


async def holds_locks(client: Client, saga_id: str) -> bool:
    """Whether a saga may still undo a step: it is open, is rolled back or recovered, or has undecided residuals."""
    saga = await describe_workflow(client, saga_id)
    if saga and _state(saga) in _SETTLED:
        return False
    if saga and saga.status is WorkflowExecutionStatus.RUNNING:
        return True
    # Each workflow starts its successor before it closes, so none is missed in this order.
    last = saga
    for prefix in (RECOVER, RESIDUALS):
        successor = await describe_workflow(client, f"{prefix}{saga_id}")
        if successor and (last is None or successor.start_time >= last.start_time):
            last = successor
    if last is None or _state(last) in _SETTLED:
        return False
    return last.status in {WorkflowExecutionStatus.RUNNING, *_CUT_OFF} or _state(last) in UNFINISHED


def _state(execution: WorkflowExecutionDescription) -> str | None:
    return execution.typed_search_attributes.get(SAGA_STATE)
