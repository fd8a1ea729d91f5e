"""Sweep: find the sagas whose workflow closed before they ended, and recover each."""

import asyncio
from datetime import UTC, datetime

from pydantic import Field
from temporalio import activity
from temporalio.client import Client, WorkflowExecution

from countermand.saga.execution.activities import heartbeats
from countermand.saga.history.closed import closed_sagas_of
from countermand.saga.history.ledgers import quoted
from countermand.saga.history.search_attributes import SAGA_STATE
from countermand.saga.model.reports import UNFINISHED, SagaState
from countermand.saga.model.types import Frozen, SagaOptions
from countermand.saga.model.workflow_ids import saga_id_of, workflow_ids_of
from countermand.saga.recovery.backlog import read_backlog
from countermand.saga.recovery.recover import recover
from countermand.saga.recovery.residuals import CUT_OFF
from countermand.saga.recovery.stuck import stuck_workflows
from countermand.saga.recovery.superseded import recover_superseded
from countermand.saga.recovery.unaudited import resume_append

LEFT_UNFINISHED = (
    f"((SagaState IN ({', '.join(map(quoted, sorted(UNFINISHED)))}) AND ExecutionStatus != 'Running') "
    "OR (SagaState IS NOT NULL AND ExecutionStatus IN ('Terminated', 'TimedOut')))"
)
"""The query for closed workflows whose saga may not have ended."""


class SweepInput(Frozen):
    """Which closed workflows to look at: those that closed after ``since``, or all; of one saga, or of every saga."""

    since: datetime | None = None
    saga_id: str | None = None
    options: SagaOptions = SagaOptions()


class Sweep(Frozen):
    """The result of a sweep."""

    began: datetime
    number: int = 1
    examined: int = 0
    recovered: tuple[str, ...] = ()
    problems: tuple[str, ...] = Field(default=(), description="Sagas that could not be examined, and why.")
    stuck: tuple[str, ...] = Field(
        default=(), description="Running workflows that make no progress; a full sweep looks at all kinds of them."
    )


async def sweep(client: Client, look: SweepInput) -> Sweep:
    """Recover every saga whose workflow closed before it ended. Safe to run concurrently with another sweep.

    An error with one saga does not stop the others: it is in ``problems``, and the next sweep tries again.
    """
    began = datetime.now(UTC)
    query = LEFT_UNFINISHED
    if look.since is not None:
        query += f" AND CloseTime >= '{look.since.isoformat()}'"
    if look.saga_id is not None:
        query += f" AND WorkflowId IN ({', '.join(map(quoted, workflow_ids_of(look.saga_id)))})"
    candidates: dict[str, list[WorkflowExecution]] = {}
    async for run in client.list_workflows(query):
        candidates.setdefault(saga_id_of(run.id), []).append(run)
    recovered: list[str] = []
    problems: list[str] = []
    for saga_id in sorted(candidates):
        try:
            if await recover(client, saga_id, look.options):
                recovered.append(saga_id)
            for run in candidates[saga_id]:
                if await recover_superseded(client, run, look.options):
                    recovered.append(saga_id)
                if run.status in CUT_OFF and run.typed_search_attributes.get(SAGA_STATE) != SagaState.OPEN:
                    await resume_append(client, run)
        except Exception as error:  # noqa: BLE001 - it is reported, and the next sweep tries again
            problems.append(f"{saga_id}: {type(error).__name__}: {error}")
    stuck = await stuck_workflows(client, everything=look.since is None)
    return Sweep(
        began=began,
        examined=len(candidates),
        recovered=tuple(recovered),
        problems=tuple(problems),
        stuck=tuple(workflow.line for workflow in stuck),
    )


@activity.defn(name="sweep")
async def sweep_activity(look: SweepInput) -> Sweep:
    """``sweep`` as an activity of the janitor's workflow."""
    async with heartbeats():
        swept = await sweep(activity.client(), look)
        await _delete_expired_records(activity.client())
    await _measure(activity.client(), swept)
    for alert in (*swept.problems, *swept.stuck):
        activity.logger.error("needs a person: %s", alert)
    return swept


async def _measure(client: Client, swept: Sweep) -> None:
    """Report what the janitor knows. Each worker reports the sweeps that it ran: only the newest one is current."""
    meter = activity.metric_meter()
    began = int(swept.began.timestamp())
    meter.create_gauge("countermand_last_sweep_seconds", "The time of the last sweep, since 1970.").set(began)
    meter.create_gauge("countermand_stuck_workflows", "Workflows that make no progress.").set(len(swept.stuck))
    backlog = await read_backlog(client)
    for name, description, count in (
        ("countermand_open_residuals", "Sagas whose effects wait for a decision.", backlog.needs_attention),
        ("countermand_slow_rollbacks", "Sagas that have retried an undo for five minutes.", backlog.slow_rollbacks),
        ("countermand_audit_backlog", "Sagas whose entries are not in the audit log yet.", backlog.audit_appends),
    ):
        meter.create_gauge(name, description).set(count)


async def _delete_expired_records(client: Client) -> None:
    if records := closed_sagas_of(client):
        try:
            await asyncio.wait_for(records.delete_expired(), timeout=5)
        except Exception as error:  # noqa: BLE001 - recovery must not depend on the database; the next sweep continues
            activity.logger.warning("not all expired records were deleted: %r", error)
