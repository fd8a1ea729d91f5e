"""Lists sagas, and reads one saga with its steps."""

from collections.abc import Collection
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

from countermand.saga.execution.residuals import ResidualsReport
from countermand.saga.history.requests import SAGA_STATE, quoted
from countermand.saga.history.restored import AFTER_BACKUP, was_held
from countermand.saga.history.runs import all_steps, describe_workflow, predates_saga, read_closed, why_gone
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.errors import AuditError, CountermandError
from countermand.saga.model.ids import RECOVER, RESIDUALS, saga_id_of, workflow_ids_of
from countermand.saga.model.reports import (
    ApprovalRequest,
    Cause,
    CauseKind,
    Compensation,
    LockWait,
    PendingStep,
    Residual,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.types import Frozen, Outcome

QUERY_TIMEOUT = timedelta(seconds=5)

_ONLY_IF_NOT_CUT_OFF = QueryRejectCondition.NOT_COMPLETED_CLEANLY
"""Rejects queries to a workflow that did not complete cleanly. After a termination, the recovery has the report."""

_LISTED_AT_ONCE = 50


class SagaNotFound(CountermandError):
    """No workflow has this id, or its retention has ended."""


class SagaSummary(Frozen):
    """A saga as listed: ``state`` is that of its newest workflow, the other fields are its own workflow's."""

    id: str
    state: SagaState
    running: bool
    started: datetime
    closed: datetime | None


class SagaDetail(Frozen):
    """One saga: its steps from the histories of all its runs, its state and the cause of a rollback."""

    id: str
    state: SagaState | None
    running: bool
    cause: Cause | None
    cancelled: bool
    residuals: tuple[Residual, ...]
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
                outcome=None if self.running and step.ended is None else step.outcome,
                compensation=step.compensation,
                undo_no=step.undo_no,
                verified=step.verified,
                vouched_by=step.vouched_by,
            )
            for step in self.steps
        ]
        shared = {name: value for name, value in self if name in SagaReport.model_fields}
        return SagaReport.model_validate(shared | {"steps": sorted([*steps, *self.repeated], key=lambda step: step.no)})


class RecordedSaga(Frozen):
    """A saga as its histories record it; reading it needs no worker."""

    id: str
    state: SagaState | None = Field(description="Of its workflow, or of its recovery or revocation.")
    running: bool = Field(description="Whether one of these is running.")
    residuals: SagaState | None = Field(description="Of the workflow that holds its residuals, if any.")
    task_queue: str
    closed: datetime | None = Field(default=None, description="Set if only its record is left.")
    held: bool = Field(default=False, description="Whether a restore has held it, so that steps may be missing.")
    steps: tuple[RecordedStep, ...]


async def list_sagas(
    client: Client, *, state: SagaState | None = None, prefix: str = "", limit: int
) -> list[SagaSummary]:
    """The newest sagas, optionally of one state, or whose id begins with a prefix."""
    chosen = [f"SagaState = {quoted(state)}" if state else "SagaState IS NOT NULL"]
    if prefix:
        named = " OR ".join(f"WorkflowId STARTS_WITH {quoted(name)}" for name in workflow_ids_of(prefix))
        chosen.append(f"({named})")
    lines: dict[str, SagaSummary] = {}
    names: set[str] = set()
    async for execution in client.list_workflows(" AND ".join(chosen)):
        names.add(saga_id_of(execution.id))
        if len(names) == min(limit, _LISTED_AT_ONCE):
            lines |= await _summaries(client, names - lines.keys(), state)
            names.clear()
        if len(lines) >= limit:
            break
    lines |= await _summaries(client, names - lines.keys(), state)
    return sorted(lines.values(), key=lambda line: line.started, reverse=True)[:limit]


async def _summaries(client: Client, saga_ids: Collection[str], state: SagaState | None) -> dict[str, SagaSummary]:
    """Summarise these sagas by id, keeping those whose newest workflow is in ``state``, or all if that is None."""
    if not saga_ids:
        return {}
    ids = ", ".join(quoted(name) for saga_id in saga_ids for name in workflow_ids_of(saga_id))
    workflows: dict[str, list[WorkflowExecution]] = {}
    async for execution in client.list_workflows(f"WorkflowId IN ({ids}) AND SagaState IS NOT NULL"):
        if not _left_alone(execution):
            workflows.setdefault(saga_id_of(execution.id), []).append(execution)
    summaries: dict[str, SagaSummary] = {}
    for saga_id, started in workflows.items():
        newest = max(started, key=lambda run: run.start_time)
        own = max(started, key=lambda run: (run.id == saga_id, run.start_time))
        shown = SagaState(newest.typed_search_attributes[SAGA_STATE])
        if state in (None, shown):
            summaries[saga_id] = SagaSummary(
                id=saga_id,
                state=shown,
                running=own.status is WorkflowExecutionStatus.RUNNING and own.id == saga_id,
                started=own.start_time,
                closed=own.close_time,
            )
    return summaries


async def final_states(client: Client) -> list[tuple[str, SagaState]]:
    """The id and final state of every closed saga that Temporal lists, including closed recoveries and revocations."""
    ends = ", ".join(quoted(state) for state in SagaState if state is not SagaState.OPEN)
    states: list[tuple[str, SagaState]] = []
    async for execution in client.list_workflows(f"SagaState IN ({ends}) AND ExecutionStatus = 'Completed'"):
        state = execution.typed_search_attributes.get(SAGA_STATE)
        if state is not None:
            states.append((saga_id_of(execution.id), SagaState(state)))
    return states


async def read_saga(client: Client, saga_id: str) -> SagaDetail:
    """Read one saga, including its recovery, its revocation and the decisions on its residuals.

    Raises:
        SagaNotFound: No saga has this id.
    """
    executions = await workflows_of(client, saga_id)
    if not executions:
        return await _from_record(client, saga_id)
    last = executions[-1]
    if last.id.startswith(RESIDUALS):
        held = await read_residuals(client, last.id)
        report = held.saga if held else None
    else:
        report = await read_report(client, last.id)
    state = _state_of(last)
    # Without a worker to answer the query, the record still has the cause and the residuals.
    closed = None
    with suppress(AuditError):
        closed = None if report else await read_closed(client, saga_id)
    outcome = report or (closed if closed and closed.state == state else None)
    if report is None and state is not None and state is not SagaState.OPEN:
        report = await _recorded_report(client, saga_id, state)
    # No history shows that an undo is no longer retried.
    failed = {step.key for step in report.steps if step.compensation is Compensation.FAILED} if report else set[str]()
    # Nor that a presumed refusal was one.
    refused = {step.key for step in report.steps if step.outcome is Outcome.REFUSED} if report else set[str]()
    # Nor that a person has vouched for an undo.
    vouched = {step.key: step for step in report.steps if step.vouched_by} if report else {}
    steps: list[RecordedStep] = []
    for step in await all_steps(client, saga_id):
        if by_hand := vouched.get(step.call.step_key):
            evidence = "verified" if by_hand.verified else "returned"
            known = {"compensation": Compensation.DONE, "vouched_by": by_hand.vouched_by, "evidence": evidence}
            steps.append(step.model_copy(update=known))
        elif step.call.step_key in failed:
            steps.append(step.model_copy(update={"compensation": Compensation.FAILED}))
        elif step.call.step_key in refused and not step.in_effect:
            steps.append(step.model_copy(update={"outcome": Outcome.REFUSED}))
        else:
            steps.append(step)
    return SagaDetail(
        id=saga_id,
        state=report.state if report else state,
        running=any(
            execution.status is WorkflowExecutionStatus.RUNNING and execution.id == saga_id for execution in executions
        ),
        cause=outcome.cause if outcome else None,
        cancelled=report.cancelled if report else False,
        residuals=outcome.residuals if outcome else (),
        pending=report.pending if report else (),
        approvals=report.approvals if report else (),
        lock_waits=report.lock_waits if report else (),
        steps=tuple(steps),
        repeated=tuple(step for step in report.steps if step.repeated) if report else (),
    )


async def read_state(client: Client, saga_id: str) -> SagaState | None:
    """A saga's current state, which needs no worker; None if Temporal does not have it."""
    executions = await workflows_of(client, saga_id)
    return _state_of(executions[-1]) if executions else None


def _state_of(execution: WorkflowExecution) -> SagaState | None:
    if state := execution.typed_search_attributes.get(SAGA_STATE):
        return SagaState(state)
    # A recovery, a revocation or a residuals workflow publishes its state only once a worker has begun it.
    undoes = execution.id != saga_id_of(execution.id) and execution.status is WorkflowExecutionStatus.RUNNING
    return SagaState.COMPENSATING if undoes else None


async def _recorded_report(client: Client, saga_id: str, state: SagaState) -> SagaReport | None:
    """Read from a saga's record why it ended and what remained then, for when no worker answers."""
    with suppress(CountermandError):
        if (recorded := await _from_record(client, saga_id)).state is state:
            return recorded.as_report().model_copy(update={"steps": ()})
    return None


async def _from_record(client: Client, saga_id: str) -> SagaDetail:
    closed = await read_closed(client, saga_id)
    if closed is None:
        unknown = f"saga {saga_id!r} not found: 'countermand saga list' shows all sagas"
        raise SagaNotFound(await why_gone(client, saga_id) or unknown)
    return SagaDetail(
        id=saga_id,
        state=closed.state,
        running=False,
        cause=closed.cause,
        cancelled=closed.cause is not None and closed.cause.kind is CauseKind.CANCELLED,
        residuals=closed.residuals,
        steps=closed.steps,
    )


async def read_recorded_saga(client: Client, saga_id: str) -> RecordedSaga | None:
    """Read a saga from its histories, or else its record; None if it has neither."""
    executions = await workflows_of(client, saga_id)
    has_history = any(not execution.id.startswith(RESIDUALS) for execution in executions)
    closed = None if has_history else await read_closed(client, saga_id)
    if not executions and closed is None:
        return None
    states = {execution.id: execution.typed_search_attributes.get(SAGA_STATE) for execution in executions}
    residuals = states.pop(f"{RESIDUALS}{saga_id}", closed.state if closed and closed.residuals else None)
    state = list(states.values())[-1] if states else closed and closed.state
    held = any(step.tool == AFTER_BACKUP.name for step in closed.steps) if closed else False
    held = held or (residuals is not None and await was_held(client, saga_id))
    if state == SagaState.COMPENSATING or held:
        state = residuals or state
    return RecordedSaga(
        id=saga_id,
        state=SagaState(state) if state else None,
        running=any(
            execution.id in states and execution.status is WorkflowExecutionStatus.RUNNING for execution in executions
        ),
        residuals=SagaState(residuals) if residuals else None,
        task_queue=(closed or executions[0]).task_queue,
        closed=closed.decided if closed else None,
        held=held,
        steps=tuple(await all_steps(client, saga_id)),
    )


async def list_saga_ids(client: Client, task_queues: Collection[str] = (), *, limit: int | None = None) -> set[str]:
    """The ids of all sagas within Temporal's retention, or of those on some task queues."""
    chosen = f" AND TaskQueue IN ({', '.join(map(quoted, task_queues))})" if task_queues else ""
    listed = client.list_workflows(f"SagaState IS NOT NULL{chosen}", limit=limit)
    return {saga_id_of(execution.id) async for execution in listed}


def deciding_run(
    saga: WorkflowExecutionDescription, recovery: WorkflowExecutionDescription | None
) -> WorkflowExecutionDescription:
    """Return the run that determines a saga's state: a completed recovery that followed its newest run, or that run."""
    if recovery is None or recovery.status is not WorkflowExecutionStatus.COMPLETED:
        return saga
    return recovery if saga.close_time is not None and saga.close_time <= recovery.start_time else saga


def final_state(saga: WorkflowExecutionDescription, recovery: WorkflowExecutionDescription | None) -> SagaState | None:
    """A saga's state after its newest run, or after the recovery that followed it."""
    state = deciding_run(saga, recovery).typed_search_attributes.get(SAGA_STATE)
    return SagaState(state) if state else None


async def workflows_of(client: Client, saga_id: str) -> list[WorkflowExecutionDescription]:
    """Describe a saga's workflows in start order, omitting superseded ones and recoveries aborted by a reset."""
    executions = [await describe_workflow(client, name) for name in workflow_ids_of(saga_id)]
    *_, revocation, residuals = executions
    if revocation and residuals and residuals.close_time and residuals.close_time < revocation.start_time:
        # The residuals were settled, and the saga committed, before it was revoked.
        executions.pop()
    return [
        execution
        for execution in executions
        if execution is not None and not _left_alone(execution) and not await predates_saga(client, execution, saga_id)
    ]


def _left_alone(execution: WorkflowExecution) -> bool:
    """Whether a workflow is a recovery that found its saga running again."""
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
