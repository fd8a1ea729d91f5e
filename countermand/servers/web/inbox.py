"""What people look at to decide or to search: sagas by state, approvals, and effects that could not be undone."""

from datetime import timedelta

from pydantic import JsonValue
from temporalio.client import Client, WorkflowExecutionStatus

from countermand.saga.history.ledgers import quoted
from countermand.saga.history.requests import bounded_gather
from countermand.saga.model.types import SagaState
from countermand.saga.model.workflow_ids import saga_id_of
from countermand.saga.policy.approvals import pending_approvals
from countermand.saga.recovery.janitor_schedule import janitor_health
from countermand.saga.recovery.sagas import list_sagas, read_residuals
from countermand.servers.web.live import Table
from countermand.servers.web.views import as_json

MAX_LISTED = 100

_QUERY_TIMEOUT = timedelta(seconds=1)


async def sagas(client: Client, state: SagaState | None, prefix: str, table: Table) -> None:
    """The newest sagas of one state, or of any, whose id begins with a prefix; and the number of sagas by state."""
    lines = await list_sagas(client, state=state, prefix=prefix, limit=MAX_LISTED)
    table.put("sagas", [as_json(line) for line in lines])
    table.put("counts", await _counts(client))
    health = await janitor_health(client)
    table.put("janitor", health.problem or "")


async def _counts(client: Client) -> dict[str, JsonValue]:
    async def count(state: SagaState) -> int:
        # The workflow that holds a saga's residuals knows whether they still need attention.
        needs_attention = state is SagaState.NEEDS_ATTENTION
        types = "= 'ResidualsWorkflow'" if needs_attention else "NOT IN ('RecoverySaga', 'RevokeSaga')"
        return (await client.count_workflows(f"SagaState = {quoted(state)} AND WorkflowType {types}")).count

    return dict(zip(SagaState, await bounded_gather(count, SagaState), strict=True))


async def approvals(client: Client, table: Table) -> None:
    """The calls that wait for a person."""
    table.put("approvals", [as_json(request) for request in await pending_approvals(client)])


async def residuals(client: Client, table: Table) -> None:
    """The sagas with effects that could not be undone, and the decisions on them so far."""
    held = "WorkflowType = 'ResidualsWorkflow' AND ExecutionStatus = 'Running'"
    names = [execution.id async for execution in client.list_workflows(held, limit=MAX_LISTED)]
    # All at once: those without a worker would delay the others.
    reports = await bounded_gather(
        lambda name: read_residuals(client, name, within=_QUERY_TIMEOUT), names, limit=MAX_LISTED
    )
    table.put("residuals", [as_json(report) for report in reports if report])
    table.put("unresponsive", [saga_id_of(name) for name, report in zip(names, reports, strict=True) if report is None])


async def conversations(client: Client, table: Table) -> None:
    """The newest conversations."""
    rows: list[JsonValue] = [
        {
            "id": execution.id,
            "open": execution.status is WorkflowExecutionStatus.RUNNING,
            "started": execution.start_time.isoformat(),
        }
        async for execution in client.list_workflows("WorkflowType = 'ChatSession'", limit=20)
    ]
    table.put("conversations", rows)
