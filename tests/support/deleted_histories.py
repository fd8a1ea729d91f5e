"""Temporal's retention, without the wait."""

from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.workflowservice.v1 import DeleteWorkflowExecutionRequest
from temporalio.client import Client

from countermand.saga.history.ledgers import describe_workflow
from countermand.testing import until


async def delete_history(client: Client, workflow_id: str) -> None:
    async def deleted() -> bool:
        return await describe_workflow(client, workflow_id) is None

    run = WorkflowExecution(workflow_id=workflow_id)
    request = DeleteWorkflowExecutionRequest(namespace=client.namespace, workflow_execution=run)
    await client.workflow_service.delete_workflow_execution(request)
    await until(deleted)
