"""Counts the work that sagas have left unfinished, for ``doctor``, the metrics and the page."""

from datetime import UTC, datetime

from pydantic import Field
from temporalio.client import Client

from countermand.saga.execution.alerts import SLOW, SLOW_AFTER
from countermand.saga.model.retries import RETRY_ACTIVITY
from countermand.saga.model.types import Frozen
from countermand.saga.model.workflow_ids import AUDIT


class Backlog(Frozen):
    """Numbers of sagas."""

    needs_attention: int = Field(default=0, description="With a step in doubt, or an undo that failed for good.")
    rolling_back: int = Field(default=0, description="Whose rollback continues after their caller got its answer.")
    slow_rollbacks: int = Field(default=0, description="Of these, those that have retried an undo for five minutes.")
    audit_appends: int = Field(default=0, description="Whose entries could not be appended to the audit log yet.")


async def read_backlog(client: Client) -> Backlog:
    """The backlog of the whole namespace."""

    async def running(query: str) -> int:
        return (await client.count_workflows(f"{query} AND ExecutionStatus = 'Running'")).count

    healing = "WorkflowType = 'ResidualsWorkflow' AND SagaState = 'compensating'"
    began = (datetime.now(UTC) - SLOW_AFTER).isoformat()
    older = client.list_workflows(f"{healing} AND ExecutionStatus = 'Running' AND StartTime < '{began}'")
    return Backlog(
        needs_attention=await running("WorkflowType = 'ResidualsWorkflow' AND SagaState = 'needs_attention'"),
        rolling_back=await running(healing),
        slow_rollbacks=sum([SLOW in execution.raw_info.memo.fields async for execution in older]),
        audit_appends=await running(f"WorkflowType = '{RETRY_ACTIVITY}' AND WorkflowId STARTS_WITH '{AUDIT}'"),
    )
