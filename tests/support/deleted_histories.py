"""Temporal's retention, without the wait."""

from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest
from temporalio.client import Client

from countermand.saga.history.temporal_queries import if_found
from countermand.testing import until


async def delete_history(client: Client, workflow_id: str, run_id: str | None = None) -> None:
    async def deleted() -> bool:
        return await if_found(client.get_workflow_handle(workflow_id, run_id=run_id).describe()) is None

    run = WorkflowExecution(workflow_id=workflow_id, run_id=run_id or "")
    request = DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=run)
    await client.workflow_service.delete_workflow_execution(request)
    await until(deleted)
