"""Lists sagas, and shows one saga with its steps and with what its writer waits for."""

from collections.abc import Collection
from datetime import UTC, datetime
from operator import not_

from pydantic import Field
from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus

from countermand.saga.history.load import load, writers_report
from countermand.saga.history.runs import ClosedSaga, why_gone
from countermand.saga.history.segments import name_of
from countermand.saga.history.temporal_queries import SAGA_DIGEST, SAGA_STATE, quoted
from countermand.saga.ledger.events import Concluded
from countermand.saga.ledger.fold import apply
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.idempotency_keys import saga_digest
from countermand.saga.model.ids import AUDITED_AS, SegmentId, execution_of, saga_id_of
from countermand.saga.model.reports import (
    ApprovalRequest,
    CauseKind,
    LockWait,
    PendingStep,
    ReplacedCall,
    Residual,
    RollbackCause,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.types import FrozenModel

_LISTED_AT_ONCE = 50


class SagaNotFound(CountermandError):
    """No workflow has this id, or its retention has ended."""


class SagaSummary(FrozenModel):
    """A saga as listed: ``state`` is that of its newest workflow, the other fields are its own workflow's."""

    id: str
    state: SagaState
    running: bool
    started: datetime
    closed: datetime | None


class SagaDetail(FrozenModel):
    """One saga: its steps from the histories of all its runs, its state and the cause of a rollback."""

    id: str
    state: SagaState | None
    running: bool
    cause: RollbackCause | None
    cancelled: bool
    residuals: tuple[Residual, ...]
    replacements: tuple[ReplacedCall, ...] = Field(default=(), exclude_if=not_)
    approvals: tuple[ApprovalRequest, ...] = ()
    lock_waits: tuple[LockWait, ...] = ()
    pending: tuple[PendingStep, ...] = ()
    steps: tuple[RecordedStep, ...]
    repeated: tuple[StepReport, ...] = Field(default=(), exclude_if=not_, description="Steps that made no call.")

    def as_report(self) -> SagaReport:
        """The saga without its arguments and results. Raises ``SagaNotFound`` for a workflow that is no saga."""
        if self.state is None:
            raise SagaNotFound(f"{self.id!r} is not a saga: 'countermand saga list' shows all sagas")
        steps = [step.report(may_be_running=self.running) for step in self.steps]
        shared = {name: value for name, value in self if name in SagaReport.model_fields}
        in_order = sorted([*steps, *self.repeated], key=lambda step: step.no)
        return SagaReport.model_validate(shared | {"steps": in_order})


async def list_sagas(client: Client, *, state: SagaState | None = None, limit: int) -> list[SagaSummary]:
    """The newest sagas, optionally of one state."""
    query = f"SagaState = {quoted(state)}" if state else "SagaState IS NOT NULL"

    # A listed workflow may not be its saga's newest, so each batch of sagas takes a second query for all workflows.
    summaries: dict[str, SagaSummary] = {}
    batch: set[str] = set()
    async for execution in client.list_workflows(query):
        batch.add(saga_id_of(execution.id))
        if len(batch) == min(limit, _LISTED_AT_ONCE):
            summaries.update(await _summaries(client, batch - summaries.keys(), state))
            batch.clear()
        if len(summaries) >= limit:
            break
    summaries.update(await _summaries(client, batch - summaries.keys(), state))

    newest_first = sorted(summaries.values(), key=lambda summary: summary.started, reverse=True)
    return newest_first[:limit]


async def _summaries(client: Client, saga_ids: Collection[str], state: SagaState | None) -> dict[str, SagaSummary]:
    """Summarise these sagas by id, keeping those whose newest workflow is in ``state``, or all if that is None."""
    if not saga_ids:
        return {}
    digests = ", ".join(quoted(saga_digest(saga_id)) for saga_id in saga_ids)
    runs_by_id: dict[str, list[WorkflowExecution]] = {}
    async for run in client.list_workflows(f"{SAGA_DIGEST.name} IN ({digests}) AND SagaState IS NOT NULL"):
        saga_id = saga_id_of(run.id)
        # A segment fails only if a reset has made it void, or else the next one continues it.
        is_void = run.id != saga_id and run.status is WorkflowExecutionStatus.FAILED
        if saga_id in saga_ids and not is_void:
            runs_by_id.setdefault(saga_id, []).append(run)

    runs_by_saga: dict[str, list[WorkflowExecution]] = {}
    for saga_id, runs in runs_by_id.items():
        newest = max((run for run in runs if run.id == saga_id), key=lambda run: run.start_time, default=None)
        for run in runs:
            segment = SegmentId.parse(run.id)
            is_of_newest = segment is None or (newest and execution_of(newest.run_id) == segment.saga.execution)
            runs_by_saga.setdefault(saga_id if is_of_newest else await name_of(client, run.id), []).append(run)

    summaries = [_summary(saga_id, runs) for saga_id, runs in runs_by_saga.items()]
    return {summary.id: summary for summary in summaries if state is None or summary.state == state}


def _summary(saga_id: str, runs: list[WorkflowExecution]) -> SagaSummary:
    """Summarise a saga from the runs of all its workflows."""
    # A run that a reset has created after a later segment is not the saga's writer.
    writer = max(runs, key=lambda run: (SegmentId.parse(run.id) is not None, run.start_time))
    # The saga's own workflow may be past Temporal's retention, while its later segments are not.
    own_runs = [run for run in runs if run.id == saga_id]
    own = max(own_runs, key=lambda run: run.start_time, default=writer)
    return SagaSummary(
        id=saga_id,
        state=SagaState(writer.typed_search_attributes[SAGA_STATE]),
        running=own.status is WorkflowExecutionStatus.RUNNING and own.id == saga_id,
        started=own.start_time,
        closed=own.close_time,
    )


async def final_states(client: Client) -> list[tuple[str, SagaState]]:
    """List the state in which each completed workflow has left its saga, for ``audit verify`` to compare with the log.

    A saga that was recovered or revoked has several workflows, and so appears several times. The log has each state.
    """
    ends = ", ".join(quoted(state) for state in SagaState if state is not SagaState.OPEN)
    states: list[tuple[str, SagaState]] = []
    async for execution in client.list_workflows(f"SagaState IN ({ends}) AND ExecutionStatus = 'Completed'"):
        state = execution.typed_search_attributes.get(SAGA_STATE)
        if state is not None:
            states.append((await execution.memo_value(AUDITED_AS, saga_id_of(execution.id)), SagaState(state)))
    return states


async def read_saga(client: Client, saga_id: str, *, queries: bool = True) -> SagaDetail:
    """Read one saga.

    Without ``queries``, no worker is asked, and the result lacks what a running saga waits for.

    Raises:
        SagaNotFound: No saga has this id.
    """
    ledger = await load(client, saga_id)
    if ledger is None:
        unknown = f"saga {saga_id!r} not found: 'countermand saga list' shows all sagas"
        raise SagaNotFound(await why_gone(client, saga_id) or unknown)
    saga = ledger.saga
    report = await writers_report(client, ledger.segments) if queries else None
    if report is not None:
        saga = apply(saga, Concluded(datetime.now(UTC), report))
    report = report or ledger.report()
    return SagaDetail(
        id=saga_id,
        state=saga.state,
        running=ledger.segments.is_running,
        cause=report.cause,
        cancelled=report.cancelled,
        residuals=report.residuals,
        replacements=report.replacements,
        pending=report.pending,
        approvals=report.approvals,
        lock_waits=report.lock_waits,
        steps=saga.steps,
        repeated=tuple(step for step in report.steps if step.repeated),
    )


def detail_of(closed: ClosedSaga) -> SagaDetail:
    """A saga as its record has it."""
    return SagaDetail(
        id=closed.id,
        state=closed.state,
        running=False,
        cause=closed.cause,
        cancelled=closed.cause is not None and closed.cause.kind is CauseKind.CANCELLED,
        residuals=closed.residuals,
        replacements=closed.replacements,
        steps=closed.steps,
    )


async def list_saga_ids(client: Client, task_queues: Collection[str] = (), *, limit: int | None = None) -> set[str]:
    """The ids of all sagas within Temporal's retention, or of those on some task queues."""
    query = "SagaState IS NOT NULL"
    if task_queues:
        query += f" AND TaskQueue IN ({', '.join(map(quoted, task_queues))})"
    listed = client.list_workflows(query, limit=limit)
    return {saga_id_of(execution.id) async for execution in listed}
