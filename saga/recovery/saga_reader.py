"""Reads one saga with its steps, what its writer waits for, and what an operator may decide."""

from collections.abc import Collection
from datetime import UTC, datetime
from operator import not_

from pydantic import Field
from temporalio.client import Client

from countermand.saga.execution.step import SagaStep
from countermand.saga.history.described_tools import tools_for
from countermand.saga.history.load import Ledger, ask_writer, load
from countermand.saga.history.runs import ClosedSaga, why_gone
from countermand.saga.history.temporal_queries import SAGA_STATE, quoted
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecisionResult, ResidualsReport
from countermand.saga.ledger.events import Concluded
from countermand.saga.ledger.fold import apply
from countermand.saga.ledger.handover import is_caused_by
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import CountermandError, ToolMissing
from countermand.saga.model.ids import AUDITED_AS, saga_id_of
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
from countermand.saga.recovery.residuals import Residuals


class SagaNotFound(CountermandError):
    """No workflow has this id, or its retention has ended."""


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
    decisions: tuple[ResidualDecisionResult, ...] = Field(default=(), exclude_if=not_)
    choices: dict[int, tuple[ResidualAction, ...]] = Field(default={}, exclude_if=not_, description="By step.")

    def as_report(self) -> SagaReport:
        """The saga without its arguments and results. Raises ``SagaNotFound`` for a workflow that is no saga."""
        if self.state is None:
            raise SagaNotFound(f"{self.id!r} is not a saga: 'countermand saga list' shows all sagas")
        steps = [step.report(may_be_running=self.running) for step in self.steps]
        shared = {name: value for name, value in self if name in SagaReport.model_fields}
        in_order = sorted([*steps, *self.repeated], key=lambda step: step.no)
        return SagaReport.model_validate(shared | {"steps": in_order})


async def final_states(client: Client) -> list[tuple[str, SagaState]]:
    """List the state in which each completed workflow has left its saga, for ``audit verify`` to compare with the log.

    A saga that was recovered or revoked has several workflows, and so appears several times. The log has each state.
    """
    ends = ", ".join(quoted(state) for state in SagaState if state is not SagaState.OPEN)
    states: list[tuple[str, SagaState]] = []
    async for execution in client.list_workflows(f"SagaState IN ({ends}) AND ExecutionStatus = 'Completed'"):
        state = SagaState(execution.typed_search_attributes[SAGA_STATE])
        states.append((await execution.memo_value(AUDITED_AS, saga_id_of(execution.id)), state))
    return states


async def read_saga(client: Client, saga_id: str, *, queries: bool = True) -> SagaDetail:
    """Read one saga.

    Without ``queries``, no worker is asked, and the result lacks what a running saga waits for.

    Raises:
        SagaNotFound: No saga has this id.
    """
    ledger = await load(client, saga_id)
    if ledger is None:
        unknown = f"saga {saga_id!r} not found: 'countermand saga list TEXT' searches for an order"
        raise SagaNotFound(await why_gone(client, saga_id) or unknown)
    saga = ledger.saga
    answer = await ask_writer(client, ledger.segments) if queries else None
    if answer is not None:
        saga = apply(saga, Concluded(datetime.now(UTC), answer.saga))
    answer = answer or ResidualsReport(saga=ledger.report(), choices=await _choices_in(client, ledger))
    report = answer.saga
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
        decisions=saga.decisions,
        choices=answer.choices,
    )


async def _choices_in(client: Client, ledger: Ledger) -> dict[int, tuple[ResidualAction, ...]]:
    """Apply the writer's rule without a worker. That takes the saga's tools, or a history that describes them."""
    if not ledger.segments.is_settling:
        return {}
    saga = ledger.saga
    tools = await tools_for(client, ledger.segments.name.saga_id)
    try:
        steps = [SagaStep.of(step, tools) for step in saga.steps]
    except ToolMissing:
        return {}
    return Residuals(steps, saga.final_state or SagaState.COMPENSATED, is_revoked=saga.is_revoked).choices()


def detail_of(closed: ClosedSaga) -> SagaDetail:
    """A saga as its record has it."""
    return SagaDetail(
        id=closed.id,
        state=closed.state,
        running=False,
        cause=closed.cause,
        cancelled=is_caused_by(CauseKind.CANCELLED, closed.cause),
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
