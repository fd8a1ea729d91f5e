"""Lists sagas, and reads one saga with its steps.

No single place has a saga's whole story. Say ``order-7`` was terminated, ``recover/order-7`` undid most of it, and
``residuals/order-7`` still retries a refund. The steps are then spread over three histories, the state is that of the
newest workflow, and only a worker can answer for that workflow's report. Once Temporal has deleted the histories, the
saga's record is all that is left. This module puts those sources together.
"""

from collections.abc import Collection, Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from operator import not_

from pydantic import Field
from temporalio.client import (
    Client,
    WorkflowExecution,
    WorkflowExecutionDescription,
    WorkflowExecutionStatus,
    WorkflowQueryFailedError,
    WorkflowQueryRejectedError,
)
from temporalio.common import QueryRejectCondition
from temporalio.service import RPCError

from countermand.saga.execution.residuals_workflow import ResidualsReport
from countermand.saga.history.restore_markers import AFTER_BACKUP, was_held
from countermand.saga.history.runs import ClosedSaga, all_steps, describe_workflow, predates_saga, read_closed, why_gone
from countermand.saga.history.steps import RecordedStep
from countermand.saga.history.temporal_queries import SAGA_STATE, quoted
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import RECOVER, RESIDUALS, saga_id_of, workflow_ids_of
from countermand.saga.model.reports import (
    ApprovalRequest,
    CauseKind,
    CompensationStatus,
    LockWait,
    PendingStep,
    ReplacedCall,
    Residual,
    RollbackCause,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.types import CallOutcome, FrozenModel

QUERY_TIMEOUT = timedelta(seconds=5)

_ONLY_IF_NOT_CUT_OFF = QueryRejectCondition.NOT_COMPLETED_CLEANLY
"""Rejects queries to a workflow that did not complete cleanly. After a termination, the recovery has the report."""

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
        steps = [
            StepReport(
                no=step.no,
                key=step.call.step_key,
                agent=step.call.agent,
                tool=step.tool,
                # A history shows a call that is under way as unknown.
                outcome=None if self.running and step.ended is None else step.outcome,
                compensation=step.compensation,
                undo_no=step.undo_no,
                verified=step.verified,
                vouched_by=step.vouched_by,
                resends=step.call.resends,
            )
            for step in self.steps
        ]
        shared = {name: value for name, value in self if name in SagaReport.model_fields}
        in_order = sorted([*steps, *self.repeated], key=lambda step: step.no)
        return SagaReport.model_validate(shared | {"steps": in_order})


class RecordedSaga(FrozenModel):
    """A saga as its histories record it; reading it needs no worker."""

    id: str
    state: SagaState | None = Field(description="Of its workflow, or of its recovery or revocation.")
    running: bool = Field(description="Whether one of these is running.")
    residuals: SagaState | None = Field(description="Of the workflow that holds its residuals, if any.")
    task_queue: str
    closed: datetime | None = Field(default=None, description="Set if only its record is left.")
    held: bool = Field(default=False, description="Whether a restore has held it, so that steps may be missing.")
    steps: tuple[RecordedStep, ...]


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
    workflow_ids: list[str] = []
    for saga_id in saga_ids:
        workflow_ids += workflow_ids_of(saga_id)
    query = f"WorkflowId IN ({', '.join(map(quoted, workflow_ids))}) AND SagaState IS NOT NULL"

    runs_by_saga: dict[str, list[WorkflowExecution]] = {}
    async for execution in client.list_workflows(query):
        if not _is_aborted_recovery(execution):
            runs_by_saga.setdefault(saga_id_of(execution.id), []).append(execution)

    summaries = [_summary(saga_id, runs) for saga_id, runs in runs_by_saga.items()]
    return {summary.id: summary for summary in summaries if state is None or summary.state == state}


def _summary(saga_id: str, runs: list[WorkflowExecution]) -> SagaSummary:
    """Summarise a saga from the runs of all its workflows."""
    newest = max(runs, key=lambda run: run.start_time)
    # The saga's own workflow may be past Temporal's retention, while its revocation or its residuals are not.
    own_runs = [run for run in runs if run.id == saga_id]
    own = max(own_runs, key=lambda run: run.start_time, default=newest)
    return SagaSummary(
        id=saga_id,
        state=SagaState(newest.typed_search_attributes[SAGA_STATE]),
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
            states.append((saga_id_of(execution.id), SagaState(state)))
    return states


async def read_saga(client: Client, saga_id: str, *, queries: bool = True) -> SagaDetail:
    """Read one saga, including its recovery, its revocation and the decisions on its residuals.

    Without ``queries``, no worker is asked, and the result lacks what a running saga waits for.

    Raises:
        SagaNotFound: No saga has this id.
    """
    executions = await workflows_of(client, saga_id)
    if not executions:
        return await _from_record(client, saga_id)
    state = _state_of(executions[-1])
    report = await _newest_report(client, executions[-1]) if queries else None
    # Without a worker to answer the query, the record still has the cause and the residuals. An open saga has none yet.
    if report is None and state is not None and state is not SagaState.OPEN:
        report = await _recorded_report(client, saga_id, state)

    steps = await all_steps(client, saga_id)
    running = any(run.id == saga_id and run.status is WorkflowExecutionStatus.RUNNING for run in executions)
    if report is None:
        return SagaDetail(
            id=saga_id, state=state, running=running, cause=None, cancelled=False, residuals=(), steps=tuple(steps)
        )
    return SagaDetail(
        id=saga_id,
        state=report.state,
        running=running,
        cause=report.cause,
        cancelled=report.cancelled,
        residuals=report.residuals,
        replacements=report.replacements,
        pending=report.pending,
        approvals=report.approvals,
        lock_waits=report.lock_waits,
        steps=tuple(_corrected_by(report, steps)),
        repeated=tuple(step for step in report.steps if step.repeated),
    )


async def _newest_report(client: Client, newest: WorkflowExecution) -> SagaReport | None:
    """The report of a saga's newest workflow; None if that takes a worker, and none responds."""
    if newest.id.startswith(RESIDUALS) and newest.status is WorkflowExecutionStatus.COMPLETED:
        handle = client.get_workflow_handle(newest.id, run_id=newest.run_id, result_type=ResidualsReport)
        held: ResidualsReport = await handle.result()
        return held.saga
    return await query_report(client, newest.id)


async def query_report(client: Client, workflow_id: str) -> SagaReport | None:
    """Ask one of a saga's workflows, of any kind, for the saga's report; None if no worker responds."""
    if workflow_id.startswith(RESIDUALS):
        held = await read_residuals(client, workflow_id)
        return held.saga if held else None
    return await read_report(client, workflow_id)


def _corrected_by(report: SagaReport, steps: Iterable[RecordedStep]) -> list[RecordedStep]:
    """Add to the steps from the histories what only a workflow's report knows.

    No history shows that an operator has undone a step by hand (``vouched_by``), that an undo is no longer retried, or
    that an error which probably had no effect counts as a refusal once its undo has run.
    """
    vouched = {(step.no, step.key): step for step in report.steps if step.vouched_by}
    failed = {(step.no, step.key) for step in report.steps if step.compensation is CompensationStatus.FAILED}
    refused = {(step.no, step.key) for step in report.steps if step.outcome is CallOutcome.REFUSED}

    def corrected(step: RecordedStep) -> RecordedStep:
        # A call's second effect has the same key, and a number of its own.
        key = (step.no, step.call.step_key)
        if by_hand := vouched.get(key):
            evidence = "verified" if by_hand.verified else "returned"
            changes = {"compensation": CompensationStatus.DONE, "vouched_by": by_hand.vouched_by, "evidence": evidence}
            return step.model_copy(update=changes)
        if key in failed:
            return step.model_copy(update={"compensation": CompensationStatus.FAILED})
        # The history shows an unknown outcome, and an undo that ran as a precaution. The report has the refusal.
        if key in refused and not step.in_effect:
            return step.model_copy(update={"outcome": CallOutcome.REFUSED})
        return step

    return [corrected(step) for step in steps]


async def read_state(client: Client, saga_id: str) -> SagaState | None:
    """A saga's current state, which needs no worker; None if Temporal does not have it."""
    executions = await workflows_of(client, saga_id)
    return _state_of(executions[-1]) if executions else None


def _state_of(execution: WorkflowExecution) -> SagaState | None:
    if state := execution.typed_search_attributes.get(SAGA_STATE):
        return SagaState(state)
    # A recovery, a revocation or a residuals workflow publishes its state only once a worker has begun it.
    is_later_workflow = execution.id != saga_id_of(execution.id)
    if is_later_workflow and execution.status is WorkflowExecutionStatus.RUNNING:
        return SagaState.COMPENSATING
    return None


async def _recorded_report(client: Client, saga_id: str, state: SagaState) -> SagaReport | None:
    """Read from a saga's record why it ended and what remained then, for when no worker answers."""
    with suppress(CountermandError):
        recorded = await _from_record(client, saga_id)
        if recorded.state is state:
            # The caller reads the steps from the histories.
            return recorded.as_report().model_copy(update={"steps": ()})
    return None


async def _from_record(client: Client, saga_id: str) -> SagaDetail:
    """Read a saga from its record alone. Raises ``SagaNotFound``."""
    closed = await read_closed(client, saga_id)
    if closed is None:
        unknown = f"saga {saga_id!r} not found: 'countermand saga list' shows all sagas"
        raise SagaNotFound(await why_gone(client, saga_id) or unknown)
    return detail_of(closed)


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


async def read_recorded_saga(client: Client, saga_id: str) -> RecordedSaga | None:
    """Read a saga from its histories, or else its record; None if it has neither."""
    executions = await workflows_of(client, saga_id)
    # The residuals workflow may outlive the saga's other histories, but it does not show the whole saga.
    has_history = any(not execution.id.startswith(RESIDUALS) for execution in executions)
    closed = None if has_history else await read_closed(client, saga_id)
    if not executions and closed is None:
        return None

    residuals_id = f"{RESIDUALS}{saga_id}"
    residuals_run = next((run for run in executions if run.id == residuals_id), None)
    other_runs = [run for run in executions if run.id != residuals_id]

    # Each state comes from the newest workflow that Temporal still has, or else from the record.
    state = closed.state if closed else None
    if other_runs:
        state = other_runs[-1].typed_search_attributes.get(SAGA_STATE)
    # A record that lists residuals stands in for their workflow, unless Temporal still has that.
    residuals = closed.state if closed and closed.residuals else None
    if residuals_run:
        residuals = residuals_run.typed_search_attributes.get(SAGA_STATE)

    # A saga that was held after a restore has a placeholder step, which its record keeps after the histories are gone.
    held = closed is not None and any(step.tool == AFTER_BACKUP.name for step in closed.steps)
    if not held and residuals is not None:
        held = await was_held(client, saga_id)
    # In these cases the residuals workflow has taken the saga over, so its state is the current one.
    if residuals and (state == SagaState.COMPENSATING or held or residuals == SagaState.COMMITTED):
        state = residuals

    return RecordedSaga(
        id=saga_id,
        state=SagaState(state) if state else None,
        running=any(run.status is WorkflowExecutionStatus.RUNNING for run in other_runs),
        residuals=SagaState(residuals) if residuals else None,
        task_queue=(closed or executions[0]).task_queue,
        closed=closed.decided if closed else None,
        held=held,
        steps=tuple(await all_steps(client, saga_id)),
    )


async def list_saga_ids(client: Client, task_queues: Collection[str] = (), *, limit: int | None = None) -> set[str]:
    """The ids of all sagas within Temporal's retention, or of those on some task queues."""
    query = "SagaState IS NOT NULL"
    if task_queues:
        query += f" AND TaskQueue IN ({', '.join(map(quoted, task_queues))})"
    listed = client.list_workflows(query, limit=limit)
    return {saga_id_of(execution.id) async for execution in listed}


def deciding_run(
    saga: WorkflowExecutionDescription, recovery: WorkflowExecutionDescription | None
) -> WorkflowExecutionDescription:
    """Return the run that determines a saga's state: a completed recovery that followed its newest run, or that run."""
    if recovery is None or recovery.status is not WorkflowExecutionStatus.COMPLETED:
        return saga
    # A saga may have been reset after its recovery. That new run then decides.
    recovery_came_last = saga.close_time is not None and saga.close_time <= recovery.start_time
    return recovery if recovery_came_last else saga


def final_state(saga: WorkflowExecutionDescription, recovery: WorkflowExecutionDescription | None) -> SagaState | None:
    """A saga's state after its newest run, or after the recovery that followed it."""
    state = deciding_run(saga, recovery).typed_search_attributes.get(SAGA_STATE)
    return SagaState(state) if state else None


async def workflows_of(client: Client, saga_id: str) -> list[WorkflowExecutionDescription]:
    """Describe a saga's workflows in start order, omitting superseded ones and recoveries aborted by a reset."""
    saga, recovery, revocation, residuals = [await describe_workflow(client, name) for name in workflow_ids_of(saga_id)]
    if revocation and residuals:
        closed_before_revocation = residuals.close_time and residuals.close_time < revocation.start_time
        if closed_before_revocation:
            # The residuals were resolved, and the saga committed, before it was revoked. So their state is outdated.
            residuals = None

    current: list[WorkflowExecutionDescription] = []
    for execution in (saga, recovery, revocation, residuals):
        if execution is None or _is_aborted_recovery(execution):
            continue
        if not await predates_saga(client, execution, saga_id):
            current.append(execution)
    return current


def _is_aborted_recovery(execution: WorkflowExecution) -> bool:
    """Whether a workflow is a recovery that undid nothing, because it found that its saga had been reset."""
    return execution.id.startswith(RECOVER) and execution.status is WorkflowExecutionStatus.FAILED


async def read_report(client: Client, workflow_id: str, *, within: timedelta = QUERY_TIMEOUT) -> SagaReport | None:
    """A workflow's report of its saga; None if no worker responds in time, or if the workflow was terminated."""
    try:
        return await client.get_workflow_handle(workflow_id).query(
            "countermand.status", result_type=SagaReport, reject_condition=_ONLY_IF_NOT_CUT_OFF, rpc_timeout=within
        )
    except (RPCError, WorkflowQueryFailedError, WorkflowQueryRejectedError):
        return None


async def read_residuals(
    client: Client, workflow_id: str, *, within: timedelta = QUERY_TIMEOUT
) -> ResidualsReport | None:
    """The residuals that a workflow holds, with their saga's report; None if no worker responds in time."""
    try:
        return await client.get_workflow_handle(workflow_id).query(
            "countermand.report", result_type=ResidualsReport, rpc_timeout=within
        )
    except (RPCError, WorkflowQueryFailedError):
        return None
