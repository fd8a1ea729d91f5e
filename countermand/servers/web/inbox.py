"""What people look at to decide or to search: sagas by state, approvals, and effects that could not be undone."""

from datetime import timedelta

from pydantic import JsonValue
from temporalio.client import Client

from countermand.saga.history.ledgers import quoted
from countermand.saga.history.requests import bounded_gather, if_found
from countermand.saga.history.search_attributes import owner_query
from countermand.saga.history.start_input import read_start_input
from countermand.saga.model.types import ApprovalRequest, Principal, SagaState
from countermand.saga.model.workflow_ids import saga_id_of
from countermand.saga.policy.approvals import pending_approvals
from countermand.saga.recovery.janitor_schedule import janitor_health
from countermand.saga.recovery.sagas import list_sagas, read_residuals
from countermand.servers.access.owners import owner_of_saga
from countermand.servers.web.live import Table
from countermand.servers.web.sagas import Said
from countermand.servers.web.subjects import subjects_of
from countermand.servers.web.views import as_json

MAX_LISTED = 100

_RECENT_CONVERSATIONS = 6
_QUERY_TIMEOUT = timedelta(seconds=1)


async def sagas(client: Client, scope: Principal, query: str, table: Table) -> None:
    """The newest sagas of one state, or of any, whose id begins with a prefix; and the number of sagas by state."""
    state, _, prefix = query.partition(":")
    lines = await list_sagas(
        client, state=SagaState(state) if state else None, owner=scope, prefix=prefix, limit=MAX_LISTED
    )
    table.put("sagas", [as_json(line) for line in lines])
    table.put("counts", await _counts(client, scope))
    health = await janitor_health(client)
    table.put("janitor", health.problem or "")


async def _counts(client: Client, scope: Principal) -> dict[str, JsonValue]:
    async def count(state: SagaState) -> int:
        # The workflow that holds a saga's residuals knows whether they still need attention.
        needs_attention = state is SagaState.NEEDS_ATTENTION
        types = "= 'ResidualsWorkflow'" if needs_attention else "NOT IN ('RecoverySaga', 'RevokeSaga')"
        return (
            await client.count_workflows(
                f"SagaState = {quoted(state)} AND WorkflowType {types} AND {owner_query(scope)}"
            )
        ).count

    return dict(zip(SagaState, await bounded_gather(count, SagaState), strict=True))


async def approvals(client: Client, scope: Principal, table: Table) -> None:
    """The calls that wait for a person: who asks, and what for."""

    async def describe(request: ApprovalRequest) -> JsonValue:
        saga_id = request.id.rpartition(":")[0]
        owner = await owner_of_saga(client, saga_id)
        subjects: JsonValue = [as_json(subject) for subject in await subjects_of(client, saga_id, request.args)]
        return {**as_json(request), "saga": saga_id, "by": owner.user if owner else None, "subjects": subjects}

    table.put("approvals", await bounded_gather(describe, await pending_approvals(client, owner=scope)))


async def residuals(client: Client, scope: Principal, table: Table) -> None:
    """The sagas with effects that could not be undone, and the decisions on them so far."""
    held = f"{owner_query(scope)} AND WorkflowType = 'ResidualsWorkflow' AND ExecutionStatus = 'Running'"
    names = [execution.id async for execution in client.list_workflows(held, limit=MAX_LISTED)]
    # All at once: those without a worker would delay the others.
    reports = await bounded_gather(
        lambda name: read_residuals(client, name, within=_QUERY_TIMEOUT), names, limit=MAX_LISTED
    )
    table.put("residuals", [as_json(report) for report in reports if report])
    table.put("unresponsive", [saga_id_of(name) for name, report in zip(names, reports, strict=True) if report is None])


async def conversations(client: Client, scope: Principal, table: Table) -> None:
    """The newest conversations, each with its first message."""
    query = f"WorkflowType = 'ChatSession' AND {owner_query(scope)}"
    started = {run.id: run.start_time async for run in client.list_workflows(query, limit=_RECENT_CONVERSATIONS)}

    async def describe(session: str) -> JsonValue:
        first = await if_found(read_start_input(client, f"{session}/t1", Said))
        return {"id": session, "started": started[session].isoformat(), "text": first.text[:200] if first else ""}

    table.put("conversations", await bounded_gather(describe, started))
