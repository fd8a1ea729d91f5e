"""Recover one saga: look at its workflows, decide what is missing, and start it.

A saga has up to four workflows: its own, and those of its recovery, its revocation and its residuals. Any of them can
be terminated. If the saga's own workflow was terminated while the saga was open, a recovery is started. If that
recovery is terminated in turn, the next call finds the saga still unfinished, and starts another.
"""

import asyncio
from dataclasses import dataclass
from enum import Enum, auto

from temporalio.client import Client, WorkflowExecutionStatus

from countermand.saga.execution.residuals_workflow import ResidualsInput
from countermand.saga.execution.size_limits import slim
from countermand.saga.history.restore_markers import was_held
from countermand.saga.history.runs import (
    all_steps,
    describe_workflow,
    inherited_options,
)
from countermand.saga.history.temporal_queries import owner_in
from countermand.saga.model.errors import ToolMissing
from countermand.saga.model.ids import workflow_ids_of
from countermand.saga.model.reports import UNFINISHED, CauseKind, RollbackCause, SagaState
from countermand.saga.model.types import ANONYMOUS, Principal, SagaOptions
from countermand.saga.recovery.residuals_client import CUT_OFF, hold, resume_residuals
from countermand.saga.recovery.saga_reader import deciding_run, final_state
from countermand.saga.recovery.undo_saga import RecoveryTrigger, UndoSagaInput, resume_revocation, start_undo, tools_for


@dataclass(frozen=True, kw_only=True)
class SagaWorkflowStatuses:
    """The newest run of each of a saga's workflows: its status, or None if the workflow does not exist.

    Attributes:
        state: The saga's state, from its own workflow or from a recovery that completed after it.
        returned: That workflow was neither terminated nor timed out, so it has handed any unfinished rollback to the
            residuals workflow.
        held: The saga was held after a restore, so only an operator may undo it.
    """

    saga: WorkflowExecutionStatus | None = None
    recovery: WorkflowExecutionStatus | None = None
    revocation: WorkflowExecutionStatus | None = None
    residuals: WorkflowExecutionStatus | None = None
    state: SagaState | None = None
    owner: Principal | None = None
    task_queue: str = ""
    run_id: str = ""
    returned: bool = False
    held: bool = False


class RecoveryAction(Enum):
    """What a saga needs: ``ROLL_BACK`` starts its recovery workflow, the others concern its later workflows."""

    NONE = auto()
    ROLL_BACK = auto()
    RESUME_REVOCATION = auto()
    RESUME_RESIDUALS = auto()
    HOLD_RESIDUALS = auto()


def decide_recovery(statuses: SagaWorkflowStatuses) -> RecoveryAction:
    """Decide what a saga needs to reach its end."""
    # After a restore, no undo may start by itself. But the residuals workflow has to run, to wait for an operator.
    if statuses.held:
        return RecoveryAction.RESUME_RESIDUALS if statuses.residuals in CUT_OFF else RecoveryAction.NONE

    if statuses.saga is not None:
        # The janitor also finds the closed run that a reset leaves next to a running one.
        if WorkflowExecutionStatus.RUNNING in {statuses.saga, statuses.recovery}:
            return RecoveryAction.NONE
        if statuses.state in UNFINISHED and not _has_handed_over_rollback(statuses):
            return RecoveryAction.ROLL_BACK
    return _decide_for_later_workflows(statuses)


def _has_handed_over_rollback(statuses: SagaWorkflowStatuses) -> bool:
    """Whether a saga reads ``compensating`` only because its residuals workflow is finishing the rollback."""
    return statuses.state is SagaState.COMPENSATING and statuses.returned and statuses.residuals is not None


def _decide_for_later_workflows(statuses: SagaWorkflowStatuses) -> RecoveryAction:
    """Decide for a saga that needs no rollback. Its history may be gone: a saga can be revoked from its record."""
    # A revocation has begun, and was terminated, has timed out or has failed.
    if statuses.revocation not in {None, WorkflowExecutionStatus.RUNNING, WorkflowExecutionStatus.COMPLETED}:
        return RecoveryAction.RESUME_REVOCATION
    if statuses.residuals in CUT_OFF:
        return RecoveryAction.RESUME_RESIDUALS

    # A saga publishes ``needs_attention`` before it starts its residuals workflow, and may be terminated in between.
    closed_before_handover = statuses.saga is not WorkflowExecutionStatus.COMPLETED and statuses.residuals is None
    if statuses.state is SagaState.NEEDS_ATTENTION and closed_before_handover:
        return RecoveryAction.HOLD_RESIDUALS
    return RecoveryAction.NONE


async def recover(client: Client, saga_id: str, options: SagaOptions | None = None) -> bool:
    """Start what a saga needs to reach its end; returns whether anything was started. Safe to call concurrently.

    Raises:
        ToolMissing: The saga ran a tool that this process does not have.
    """
    options = options or SagaOptions()
    statuses = await read_snapshot(client, saga_id)
    match decide_recovery(statuses):
        case RecoveryAction.NONE:
            return False
        case RecoveryAction.ROLL_BACK:
            return await _roll_back(client, saga_id, statuses, await inherited_options(client, saga_id, options))
        case RecoveryAction.RESUME_REVOCATION:
            return await resume_revocation(client, saga_id)
        case RecoveryAction.RESUME_RESIDUALS:
            return await resume_residuals(client, saga_id)
        case RecoveryAction.HOLD_RESIDUALS:
            return await _hold_residuals(client, saga_id, statuses, await inherited_options(client, saga_id, options))


async def read_snapshot(client: Client, saga_id: str) -> SagaWorkflowStatuses:
    """What Temporal knows of a saga's workflows now."""
    describing = [describe_workflow(client, workflow_id) for workflow_id in workflow_ids_of(saga_id)]
    saga, recovery, revocation, residuals = await asyncio.gather(*describing)
    return SagaWorkflowStatuses(
        saga=saga.status if saga else None,
        recovery=recovery.status if recovery else None,
        revocation=revocation.status if revocation else None,
        residuals=residuals.status if residuals else None,
        state=final_state(saga, recovery) if saga else None,
        owner=owner_in(saga.typed_search_attributes) if saga else None,
        task_queue=saga.task_queue if saga else "",
        run_id=saga.run_id if saga else "",
        returned=saga is not None and deciding_run(saga, recovery).status not in CUT_OFF,
        held=residuals is not None and await was_held(client, saga_id),
    )


async def _roll_back(client: Client, saga_id: str, statuses: SagaWorkflowStatuses, options: SagaOptions) -> bool:
    """Start the recovery workflow; returns False if another caller started it. Without steps, it only ends the saga."""
    steps = await all_steps(client, saga_id)
    tools = await tools_for(client, saga_id)
    if missing := {step.tool for step in steps if tools.find(step.tool) is None}:
        raise ToolMissing(*missing)

    status = statuses.saga.name.lower() if statuses.saga else "closed"
    trigger = RecoveryTrigger(
        closed_as=status,
        found=statuses.state or SagaState.OPEN,
        run_id=statuses.run_id,
    )
    reason = f"the saga's workflow was {status}"
    # ``slim`` drops large arguments and results, which the undos then read from the histories.
    start = UndoSagaInput(
        saga_id=saga_id,
        why=trigger,
        reason=reason,
        steps=slim(steps),
        principal=statuses.owner or ANONYMOUS,
        options=options,
    )
    # A saga that was recovered, reset and terminated again is recovered again.
    again = statuses.recovery is WorkflowExecutionStatus.COMPLETED
    return await start_undo(client, start, statuses.task_queue, again=again)


async def _hold_residuals(client: Client, saga_id: str, statuses: SagaWorkflowStatuses, options: SagaOptions) -> bool:
    """Start the residuals workflow for a saga whose own workflow closed before it could do so."""
    residuals = ResidualsInput(
        saga_id=saga_id,
        cause=RollbackCause(
            kind=CauseKind.TERMINATED, message="the saga's workflow was cut off when it needed attention"
        ),
        steps=tuple(await all_steps(client, saga_id)),
        options=options,
    )
    await hold(client, residuals, task_queue=statuses.task_queue)
    return True
