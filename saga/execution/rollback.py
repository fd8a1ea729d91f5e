"""Rollback: running steps are stopped, then all steps are undone in strict reverse order of their start."""

from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import FailureError, WorkflowAlreadyStartedError

from countermand.saga.execution.ledger import Ledger
from countermand.saga.execution.outcomes import ask_probe
from countermand.saga.execution.resets import first_reached_after_reset, orphaned_steps
from countermand.saga.execution.residuals import ResidualsInput, ResidualsWorkflow
from countermand.saga.execution.slim_steps import slim
from countermand.saga.execution.step import Step
from countermand.saga.execution.undo import await_undo, check_again, rollback_state, undo_step, waiting_undos
from countermand.saga.model.reports import CauseKind, Compensation, SagaState
from countermand.saga.model.types import Effect, Outcome
from countermand.saga.model.workflow_ids import RESIDUALS


async def roll_back(ledger: Ledger) -> None:
    """Undo a saga; past its pivot, where nothing may be undone, settle it as committed or as needing attention."""
    await _stop(ledger.steps)
    orphans = await orphaned_steps(ledger) if first_reached_after_reset("rollback") else []
    ledger.journal.record_recovered_steps(orphans)
    ledger.steps = sorted([*ledger.steps, *orphans], key=lambda step: step.no)
    for step in ledger.steps:
        # A probe would take a call that is partly done for a complete one.
        if step.irreversible and step.outcome is Outcome.UNKNOWN and not step.partly_done:
            await ask_probe(step)
            step.wait = None
    in_effect = [step for step in ledger.steps if step.may_be_in_effect]
    if not ledger.pivoted:
        await undo_all_steps(ledger)
    elif ledger.options.heal_for and all(_awaits_probe(step) for step in in_effect if step.irreversible):
        # ``probe_pivot`` finds out whether these undos may run.
        for step in in_effect:
            step.compensation = Compensation.PENDING
        ledger.enter(SagaState.COMPENSATING)
    else:
        ledger.enter(SagaState.NEEDS_ATTENTION if orphans or _incomplete(ledger) else SagaState.COMMITTED)


def _awaits_probe(step: Step) -> bool:
    """Whether only an outage hides a call's outcome. One that was accepted as pending may finish at any time."""
    return step.outcome is Outcome.UNKNOWN and step.probe_unavailable and step.call.reference is None


async def undo_all_steps(ledger: Ledger) -> None:
    """Undo every step that can be undone, whether or not the saga is past its pivot."""
    ledger.enter(SagaState.COMPENSATING)
    await undo_steps_after(ledger, 0)
    state = rollback_state(ledger.steps, revoked=ledger.pivoted)
    if state is not ledger.state:
        ledger.enter(state)


async def go_back(ledger: Ledger, step_no: int) -> None:
    """Undo the steps after a savepoint, up to the first failure.

    It waits for second checks: once the saga has repeated a call, they could take its effect for a late one.
    """
    await undo_steps_after(ledger, step_no, stop_at_failure=True)
    later, waited = ledger.steps[step_no:], timedelta()
    for step in reversed(later):
        if step.awaits_second_check and not any(other.may_be_in_effect for other in later):
            await check_again(ledger, step, waited=waited)
            waited = max(waited, step.tool.late_window)


async def undo_steps_after(ledger: Ledger, step_no: int, *, stop_at_failure: bool = False) -> None:
    """Stop and undo the steps after ``step_no``, the last one first. Those behind a failing undo stay pending."""
    later = ledger.steps[step_no:]
    await _stop(later)
    for step in later:
        step.queued = False
    in_effect = [step for step in reversed(later) if step.may_be_in_effect and not step.irreversible]
    for step in in_effect:
        step.compensation = Compensation.PENDING
    failing: list[Step] = []
    for step in in_effect:
        if step in waiting_undos([step, *failing]):
            continue
        await undo_step(ledger, step)
        if stop_at_failure:
            await await_undo(ledger, step)
        if step.may_be_in_effect:
            if stop_at_failure:
                return
            failing.append(step)


async def hold_residuals(ledger: Ledger) -> None:
    """Hand what is not undone yet to a workflow that outlives this one, so that the saga's caller gets its answer."""
    steps = slim(step.recorded() for step in ledger.steps if not step.repeated)
    workflow_id = f"{RESIDUALS}{ledger.saga_id}"
    while True:
        with suppress(WorkflowAlreadyStartedError):
            await workflow.start_child_workflow(
                ResidualsWorkflow.run,
                ResidualsInput(saga_id=ledger.saga_id, cause=ledger.failure, steps=steps, options=ledger.options),
                id=workflow_id,
                parent_close_policy=workflow.ParentClosePolicy.ABANDON,
            )
            return
        # An earlier run has started it. The signal fails if it has ended since.
        with suppress(FailureError):
            await workflow.get_external_workflow_handle(workflow_id).signal("countermand.reopen", steps)
            return


async def _stop(steps: list[Step]) -> None:
    """Cancel these steps and wait for them; an irreversible call in flight is left to finish."""
    running = {step: step.task for step in steps if step.task is not None and not step.task.done()}
    for step, task in running.items():
        step.stopped = True
        if not step.irreversible or step.locking:
            task.cancel()
    for task in running.values():
        await workflow.wait([task])
    for step in steps:
        if step.outcome is None:
            step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")


def _incomplete(ledger: Ledger) -> bool:
    """Whether a saga past its pivot can't count as committed: for a bug, or a failed, unknown or missing step."""
    cause = ledger.failure
    bug = cause is not None and cause.kind is CauseKind.BUG
    failed = cause is not None and any(s.no == cause.step_no and s.outcome is not Outcome.DONE for s in ledger.steps)
    unknown = any(not step.settled and step.outcome is Outcome.UNKNOWN for step in ledger.steps)
    unwanted = cause is not None and cause.kind in {CauseKind.POLICY, CauseKind.ABORTED, CauseKind.ERROR}
    made = sum(step.tool.effect is Effect.IRREVERSIBLE and step.outcome is Outcome.DONE for step in ledger.steps)
    missing = ledger.planned_irreversible is None or made < ledger.planned_irreversible
    return missing or bug or unwanted or failed or unknown
