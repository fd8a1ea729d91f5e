"""Client-side operations on residuals: hand steps to the residuals workflow, send decisions, and await the result.

The workflow ``residuals/<saga id>`` holds a residual until it is undone or an operator decides. A call that got no
response may still take effect, so its step is watched and rechecked for a while after its undo.
"""

import asyncio
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from temporalio.api.common.v1 import WorkflowExecution
from temporalio.api.enums.v1 import EventType
from temporalio.api.workflowservice.v1 import ResetWorkflowExecutionRequest
from temporalio.client import Client, WorkflowExecutionStatus, WorkflowUpdateFailedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.audit.chain import AuditSigner
from countermand.saga.audit.signatures import sign
from countermand.saga.execution.residuals_workflow import (
    ResidualDecision,
    ResidualDecisionResult,
    ResidualsInput,
    ResidualsWorkflow,
)
from countermand.saga.execution.size_limits import slim
from countermand.saga.history.restore_markers import AFTER_BACKUP, RESTORED, after_backup, held_for_operator, was_held
from countermand.saga.history.runs import all_steps, describe_workflow, read_closed
from countermand.saga.history.steps import RecordedStep
from countermand.saga.history.temporal_queries import if_found, read_start_input
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import SHORT_WAIT
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ids import RESIDUALS
from countermand.saga.model.reports import LASTING, ResidualStatus, SagaReport, SagaState, only_watches
from countermand.saga.model.types import CallOutcome
from countermand.saga.recovery.saga_reader import SagaNotFound, read_residuals, read_saga

CUT_OFF = {WorkflowExecutionStatus.TERMINATED, WorkflowExecutionStatus.TIMED_OUT}
"""The statuses of a workflow that was closed without running any more of its code."""

_REOPEN = "countermand.reopen"


class NoSuchResidual(CountermandError):
    """The saga has no residual at that step, or the decision is not possible for it."""


class ResidualsUnresponsive(CountermandError):
    """No worker responds for the saga's residuals; nothing was decided."""


async def hold(client: Client, residuals: ResidualsInput, *, task_queue: str) -> None:
    """Add steps to a saga's residuals workflow, starting it if it is not running. See also ``reopen``."""
    was_restored = await was_held(client, residuals.saga_id)
    steps = _as_held(residuals.steps, was_restored=was_restored)
    # A new workflow gets the steps as its input, and a running workflow gets them as the signal.
    await client.start_workflow(
        ResidualsWorkflow.run,
        residuals.model_copy(update={"steps": steps}),
        id=f"{RESIDUALS}{residuals.saga_id}",
        task_queue=task_queue,
        memo={RESTORED: True} if was_restored else None,
        start_signal=_REOPEN,
        start_signal_args=[steps],
    )


async def reopen(client: Client, residuals: ResidualsInput, *, task_queue: str) -> None:
    """Hold steps of a saga that has ended, and keep listing what else it has left.

    Say an operator has given up step 1, and the refund of step 2 fails later. Once that refund is repeated, the saga
    must still list step 1, and not count as ``compensated``.
    """
    await resume_residuals(client, residuals.saga_id)
    # A running workflow keeps its own list. Only the signal can tell that it runs, since it may end at any moment.
    if await _add_to_running(client, residuals):
        return

    await hold(client, await _with_other_steps(client, residuals), task_queue=task_queue)


async def _with_other_steps(client: Client, residuals: ResidualsInput) -> ResidualsInput:
    """Add to the input of a new residuals workflow what has become of the steps that it does not get."""
    reopened = {(step.no, step.tool) for step in residuals.steps}
    # An earlier use of a saga's id is reopened under another id, so only its calls say where its steps are.
    call = residuals.steps[0].call
    steps = await all_steps(client, call.saga_id, call.execution)
    if not steps and (record := await read_closed(client, call.saga_id, call.execution)):
        steps = list(record.steps)

    with suppress(SagaNotFound):
        ended = await read_saga(client, residuals.saga_id)
        if left := tuple(one for one in ended.residuals if (one.step_no, one.tool) not in reopened):
            changes = {"left": left, "final_state": ended.state, "has_rolled_back_steps": True}
            return residuals.model_copy(update=changes)
        if ended.state in LASTING:
            return residuals
        steps += ended.steps

    # A history does not show an undo by hand, so every call that may have had an effect counts.
    others = [step for step in steps if (step.no, step.tool) not in reopened]
    has_rolled_back_steps = any(step.outcome is not CallOutcome.REFUSED for step in others)
    return residuals.model_copy(update={"has_rolled_back_steps": has_rolled_back_steps})


async def _add_to_running(client: Client, residuals: ResidualsInput) -> bool:
    """Send steps to a saga's residuals workflow. Returns False if none is running."""
    steps = _as_held(residuals.steps, was_restored=await was_held(client, residuals.saga_id))
    try:
        await client.get_workflow_handle(f"{RESIDUALS}{residuals.saga_id}").signal(_REOPEN, steps)
    except RPCError as error:
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise
        return False
    return True


def _as_held(steps: Sequence[RecordedStep], *, was_restored: bool) -> tuple[RecordedStep, ...]:
    """Return steps in the form in which the residuals workflow gets them."""
    # ``slim`` drops large arguments and results, which the undos then read from the histories.
    slimmed = slim(steps)
    if not was_restored:
        return slimmed
    # After a restore, only an operator may start an undo, whatever is learned about the steps.
    real_steps = [held_for_operator(step) for step in slimmed if step.tool != AFTER_BACKUP.name]
    # The placeholder for what the saga did after the backup keeps the rollback from ending by itself.
    return (*real_steps, after_backup(slimmed[0].call))


async def decide(
    client: Client, saga_id: str, decision: ResidualDecision, signer: AuditSigner | None = None
) -> ResidualDecisionResult:
    """Decide one residual of a saga.

    Args:
        client: Connected with ``CountermandPlugin``.
        saga_id: The saga.
        decision: The decision.
        signer: Signs the decision, for a saga with ``SagaOptions.approver``.

    Returns:
        The decision's result. Unless it is ``settled``, the step needs another decision.

    Raises:
        NoSuchResidual: The step has no residual, or the decision is not possible for it.
        ResidualsUnresponsive: No worker responds.
    """
    if signer is not None:
        signature = sign(decision.signed_content(saga_id), signer)
        decision = decision.model_copy(update={"signature": signature})
    # If the workflow was terminated, the operator need not wait for the janitor to resume it.
    await resume_residuals(client, saga_id)
    await _check_worker(client, saga_id)

    handle = client.get_workflow_handle_for(ResidualsWorkflow.run, f"{RESIDUALS}{saga_id}")
    try:
        decided = await if_found(
            handle.execute_update("countermand.decide", decision, result_type=ResidualDecisionResult)
        )
    except WorkflowUpdateFailedError as error:
        raise NoSuchResidual(str(error.cause)) from error
    if decided is not None:
        return decided

    # The workflow has closed, so it took no update. If the step was dealt with before, report how.
    report = await if_found(handle.result())
    if report is not None:
        undone = {step.no for step in report.saga.steps if step.undo_no}
        decided_before = {past.decision.step_no for past in report.decisions}
        if decision.step_no in undone | decided_before:
            return report.result_if_resolved(decision)
    raise NoSuchResidual(f"saga {saga_id!r} has no residuals to decide")


async def settled(client: Client, report: SagaReport) -> SagaReport:
    """Wait until a saga that returned ``compensating`` is compensated or needs attention.

    This takes five minutes if the saga watches for a late request, and can take hours in an outage.

    Args:
        client: Connected with ``CountermandPlugin``.
        report: What the saga returned. In any other state, it is returned as it is.

    Returns:
        The saga's first report in another state.
    """
    return await _follow_rollback(client, report, until=lambda _: False)


async def settled_or_watching(client: Client, report: SagaReport, *, checked: bool = False) -> SagaReport:
    """Wait as ``settled`` does, but return early if all that is left is a long watch for a late request.

    With ``checked``, return early only after each watched step has had its first recheck.
    """

    def has_long_watch(latest: SagaReport) -> bool:
        if not only_watches(latest):
            return False
        watched = [residual for residual in latest.residuals if residual.status is ResidualStatus.WATCHING]
        if checked and not all(residual.checked for residual in watched):
            return False
        soon = datetime.now(UTC) + SHORT_WAIT
        # A watch that ends soon is waited for. One that has no end yet has not begun, and counts as long.
        return any(residual.watched_until is None or residual.watched_until > soon for residual in watched)

    return await _follow_rollback(client, report, until=has_long_watch)


async def _follow_rollback(client: Client, report: SagaReport, *, until: Callable[[SagaReport], bool]) -> SagaReport:
    """Poll a saga's report, with backoff, until its rollback has ended or ``until`` accepts the report."""
    pauses = Backoff(0.05, 5, factor=1.5).seconds()
    while report.state is SagaState.COMPENSATING and not until(report):
        await asyncio.sleep(next(pauses))
        report = await latest_report(client, report)
    return report


async def latest_report(client: Client, report: SagaReport) -> SagaReport:
    """Return the current report of an unfinished rollback, or ``report`` itself if no worker responds."""
    held = await read_residuals(client, f"{RESIDUALS}{report.id}")
    return held.saga if held else report


async def awaits_decision(client: Client, saga_id: str) -> bool:
    """Whether a saga has residuals that are neither gone, given up nor accepted."""
    held = await describe_workflow(client, f"{RESIDUALS}{saga_id}")
    if held is None or held.status is WorkflowExecutionStatus.COMPLETED:
        return False
    report = await read_residuals(client, held.id)
    if report is None:
        # No worker answers, so the workflow's status is all that is known.
        return True
    # The workflow still runs for a moment after the last decision.
    decided = {past.decision.step_no for past in report.decisions if past.settled}
    return any(residual.step_no not in decided for residual in report.saga.residuals)


async def _check_worker(client: Client, saga_id: str) -> None:
    """Check that a worker responds for a saga's residuals, since an update would wait for one forever."""
    held = await describe_workflow(client, f"{RESIDUALS}{saga_id}")
    if held is None or held.status is not WorkflowExecutionStatus.RUNNING:
        return
    if await read_residuals(client, held.id) is None:
        raise ResidualsUnresponsive(
            f"no worker responds for the residuals of {saga_id}, so nothing was decided: start the worker of task "
            f"queue {held.task_queue!r}, then decide again"
        )


async def resume_residuals(client: Client, saga_id: str) -> bool:
    """Resume a saga's residuals workflow if it was terminated or timed out; returns whether it was.

    The workflow is reset to its last completed task, so that it keeps all decisions that were made so far.
    """
    held = await describe_workflow(client, f"{RESIDUALS}{saga_id}")
    if held is None or held.status not in CUT_OFF:
        return False
    history = await client.get_workflow_handle(held.id).fetch_history()
    completed = EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED
    tasks = [event.event_id for event in history.events if event.event_type == completed]
    if not tasks:
        # No worker had begun the workflow, so there is no point to reset it to. It is started again instead.
        start = await read_start_input(client, held.id, ResidualsInput)
        await hold(client, start, task_queue=held.task_queue)
        return True

    await client.workflow_service.reset_workflow_execution(
        ResetWorkflowExecutionRequest(
            namespace=client.namespace,
            workflow_execution=WorkflowExecution(workflow_id=held.id, run_id=held.run_id),
            reason="terminated or timed out, but residuals are held until an operator has decided them",
            workflow_task_finish_event_id=tasks[-1],
            # Derived from the run, so that concurrent requests reset it once.
            request_id=str(uuid.uuid5(uuid.UUID(held.run_id), "resumed")),
        )
    )
    return True
