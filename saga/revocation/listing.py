"""Lists the jobs that were confirmed, so that a report can be found again.

SQL has their ids, because Temporal's lists are rationed. All else is read from each job's history, without a worker. So
a job leaves the list when Temporal deletes that history, and with it the report.
"""

from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Literal

from sqlalchemy import Connection, insert, select
from temporalio.client import Client, WorkflowExecutionStatus

from countermand.saga.audit.database import RevocationRow
from countermand.saga.history.temporal_queries import bounded_gather, if_found, read_start_input
from countermand.saga.model.access import Scope, stored_tenant
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import FrozenModel
from countermand.saga.records.store import records_of
from countermand.saga.records.timestamps import EPOCH, microseconds
from countermand.saga.revocation.job import RevocationJobInput, RevocationJobStatus

type _Progress = Literal["unfinished", "finished", "failed"]

_PROGRESS: dict[WorkflowExecutionStatus | None, _Progress] = {
    WorkflowExecutionStatus.RUNNING: "unfinished",
    WorkflowExecutionStatus.CONTINUED_AS_NEW: "unfinished",
    WorkflowExecutionStatus.COMPLETED: "finished",
}


class ListedRevocation(FrozenModel):
    """A job in a list. ``sagas`` is the number that its preview would revoke."""

    id: str
    selection: str
    requester: str
    confirmed: datetime
    sagas: int
    progress: _Progress


async def remember(client: Client, job: RevocationJobStatus) -> None:
    """List a job that was confirmed. It runs whether or not that succeeds, so an outage is no error."""
    row = {"id": job.id, "tenant": stored_tenant(job.selection.scope), "confirmed": microseconds(datetime.now(UTC))}

    def add(connection: Connection) -> None:
        if connection.scalar(select(RevocationRow.id).filter_by(id=job.id)) is None:
            connection.execute(insert(RevocationRow), row)

    with suppress(AuditError):
        await records_of(client).database.write(add)


async def list_revocations(client: Client, scope: Scope | None, limit: int) -> list[ListedRevocation]:
    """Return the newest jobs of a tenant, or of all tenants."""
    query = select(RevocationRow.id, RevocationRow.confirmed).order_by(RevocationRow.confirmed.desc()).limit(limit)
    rows = await records_of(client).database.rows(query.filter_by(tenant=stored_tenant(scope)) if scope else query)
    jobs = await bounded_gather(lambda row: if_found(_listed(client, row.id, row.confirmed)), rows)
    return [job for job in jobs if job]


async def _listed(client: Client, job_id: str, confirmed: int) -> ListedRevocation:
    run = await client.get_workflow_handle(job_id).describe()
    status = (await read_start_input(client, job_id, RevocationJobInput, run_id=run.run_id)).status
    return ListedRevocation(
        id=job_id,
        selection=str(status.selection),
        requester=status.requester,
        confirmed=EPOCH + timedelta(microseconds=confirmed),
        sagas=status.to_undo,
        progress=_PROGRESS.get(run.status, "failed"),
    )
