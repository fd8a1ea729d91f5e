"""What the activities of a reset run check before they touch a provider. ``resets.py`` has the workflow's part.

Say a workflow is reset to a task during a charge. Temporal dispatches that activity again, whatever the new run's code
decides. So only the activity itself can keep the card from being charged twice, or a refund from being paid twice.
"""

from temporalio import activity
from temporalio.client import Client

from countermand.saga.execution.residuals_workflow import ResidualsWorkflow
from countermand.saga.history.runs import all_steps, describe_workflow, read_execution
from countermand.saga.history.steps import RecordedStep
from countermand.saga.history.temporal_queries import SAGA_STATE, if_found
from countermand.saga.model.activity_inputs import UndoInput, UndoOutput, UndoRecheck
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.ids import RECOVER, RESIDUALS, REVOKE, execution_of
from countermand.saga.model.reports import LASTING, CompensationStatus
from countermand.saga.model.types import StepContext


async def is_reset_run(call: StepContext) -> bool:
    """Whether a reset has created the run of the running activity."""
    info = activity.info()
    workflow_id = str(info.workflow_id)
    run_id = str(info.workflow_run_id)
    if workflow_id.startswith((RECOVER, REVOKE)):
        return await read_execution(activity.client(), workflow_id, run_id) != execution_of(run_id)
    # A workflow for residuals does not count: the janitor resets it to its last task, only to continue it.
    return workflow_id == call.saga_id and execution_of(run_id) != call.execution


async def undone_before_reset(step: UndoInput) -> UndoOutput | None:
    """Return how an undo has ended before its workflow was reset; None if it is still to be made.

    Raises:
        ToolRefused: An operator has given its step up.
        UndoConflict: Its saga has committed, and so stays whole until an operator decides.
    """
    call = step.call
    if not await is_reset_run(call):
        return None
    client = activity.client()
    held = await if_found(client.get_workflow_handle(f"{RESIDUALS}{call.saga_id}").query(ResidualsWorkflow.report))
    if held is not None and held.has_given_up(call):
        raise ToolRefused("an operator gave it up before the workflow was reset: decide it again")

    # A recheck, and the repeat of an undo that its provider has reverted, are meant to follow a finished undo.
    is_first_undo = (step.check, call.key) == (None, undo_key_of(call.step_key, undone_parts=call.undone_parts))
    if is_first_undo and (output := await _recorded_undo(client, step)):
        return output
    if await _has_committed_before_reset(client):
        raise UndoConflict("its saga had committed before the workflow was reset", NOT_UNDOABLE)
    return None


async def _recorded_undo(client: Client, step: UndoInput) -> UndoOutput | None:
    """The outcome of a step's undo in the histories of its saga; None if no undo has finished."""
    steps = await all_steps(client, step.call.saga_id, step.call.execution)
    match {(each.no, each.tool): each for each in steps}.get((step.call.step_no, step.tool)):
        case RecordedStep(compensation=CompensationStatus.DONE | CompensationStatus.NOOP) as earlier:
            return UndoOutput(effective=earlier.compensation is CompensationStatus.DONE, evidence=earlier.evidence)
        case RecordedStep(check=UndoRecheck(was_undone=was_undone)) as earlier:
            # The undo has finished, and its recheck has not.
            return UndoOutput(effective=was_undone, evidence=earlier.evidence)
        case _:
            return None


async def _has_committed_before_reset(client: Client) -> bool:
    """Whether the running activity's run descends from one whose caller was told that its effects stay."""
    info = activity.info()
    workflow_id = str(info.workflow_id)
    history = await client.get_workflow_handle(workflow_id, run_id=info.workflow_run_id).fetch_history()
    # A reset fails the workflow task at which the new run begins.
    for run_id in {event.workflow_task_failed_event_attributes.base_run_id for event in history.events} - {""}:
        base = await describe_workflow(client, workflow_id, run_id)
        if base is not None and base.typed_search_attributes.get(SAGA_STATE) in LASTING:
            return True
    return False
