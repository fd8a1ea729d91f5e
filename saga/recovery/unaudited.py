"""Audit entries of a saga that had ended, and whose workflow was terminated before they reached the log."""

from contextlib import suppress

from temporalio.client import Client, WorkflowExecution
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.model.retries import APPEND, RETRY_ACTIVITY, Retry
from countermand.saga.model.workflow_ids import AUDIT


async def resume_append(client: Client, run: WorkflowExecution) -> None:
    """Append the entries that a closed run had submitted. The log ignores entries that it already has."""
    async for event in client.get_workflow_handle(run.id, run_id=run.run_id).fetch_history_events():
        task = event.activity_task_scheduled_event_attributes
        if task.activity_type.name == APPEND:
            arguments = await client.data_converter.decode(task.input.payloads)
            with suppress(WorkflowAlreadyStartedError):
                await client.start_workflow(
                    RETRY_ACTIVITY,
                    Retry(activity=APPEND, args=tuple(arguments)),
                    id=f"{AUDIT}{run.id}",
                    task_queue=run.task_queue,
                    id_reuse_policy=WorkflowIDReusePolicy.ALLOW_DUPLICATE_FAILED_ONLY,
                )
