"""What the activities of a reset run check before they touch a provider. ``resets.py`` has the workflow's part.

Say a workflow is reset to a task during a charge. Temporal dispatches that activity again, whatever the new run's code
decides. So only the activity itself can keep the card from being charged twice, or a refund from being paid twice.
"""

from itertools import chain
from weakref import WeakKeyDictionary

from temporalio import activity
from temporalio.api.history.v1 import WorkflowExecutionStartedEventAttributes
from temporalio.client import Client

from countermand.saga.history.load import load, own_events
from countermand.saga.history.runs import describe_workflow, read_start
from countermand.saga.history.segments import Segments
from countermand.saga.history.temporal_queries import SAGA_STATE
from countermand.saga.ledger.events import UndoSent
from countermand.saga.ledger.steps import RecordedStep, StepName
from countermand.saga.model.activity_inputs import UndoInput, UndoOutput, UndoRecheck
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.idempotency_keys import undo_key_of
from countermand.saga.model.ids import SETTLE, execution_of
from countermand.saga.model.reports import LASTING, CompensationStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import StepContext

_latest_start = WeakKeyDictionary[Client, tuple[str, WorkflowExecutionStartedEventAttributes]]()
"""For each worker's client, the run whose start it has read last. A revocation's undos come one after another."""


async def start_of_own_run() -> WorkflowExecutionStartedEventAttributes:
    """How the run of the running activity has started, which never changes."""
    client = activity.client()
    info = activity.info()
    run_id, start = _latest_start.get(client, (None, None))
    if start is None or run_id != info.workflow_run_id:
        start = await read_start(client, str(info.workflow_id), info.workflow_run_id)
        _latest_start[client] = (str(info.workflow_run_id), start)
    return start


async def is_reset_run(call: StepContext) -> bool:
    """Whether a reset has created the run of the running activity."""
    info = activity.info()
    run_id = str(info.workflow_run_id)
    writes_ledger = info.workflow_id == call.saga_id or str(info.workflow_id).startswith(SETTLE)
    if not writes_ledger or execution_of(run_id) == call.execution:
        return False
    return (await start_of_own_run()).original_execution_run_id != run_id


async def undone_before_reset(step: UndoInput, tool: ToolSpec) -> UndoOutput | None:
    """Return how an undo has ended before its workflow was reset; None if it is still to be made.

    Raises:
        ToolRefused: The reset run is not the saga's writer, or the undo may have been made already.
        UndoConflict: Its saga has committed, and so stays whole until an operator decides.
    """
    call = step.call
    if not await is_reset_run(call):
        return None
    client = activity.client()
    ledger = await load(client, call.saga_id, call.execution)
    if ledger is None or ledger.segments.later:
        raise ToolRefused("its workflow was reset, and another one continues the saga")

    # A recheck, and the repeat of an undo that its provider has reverted, are meant to follow a finished undo.
    is_first_undo = (step.check, call.key) == (None, undo_key_of(call.step_key, undone_parts=call.undone_parts))
    name = StepName(call.step_no, step.tool)
    if is_first_undo and (output := _recorded_undo(ledger.saga.by_name.get(name))):
        return output
    if await _has_committed_before_reset(client):
        raise UndoConflict("its saga had committed before the workflow was reset", NOT_UNDOABLE)
    is_repeatable = tool.undo_names_effect or tool.is_restorable
    if is_first_undo and not is_repeatable and await _was_sent_before_reset(client, ledger.segments, name):
        raise ToolRefused("it was under way when its workflow was reset, and may have finished")
    return None


async def _was_sent_before_reset(client: Client, segments: Segments, step: StepName) -> bool:
    """Whether an earlier run has sent a step's undo."""
    *earlier_runs, _ = await own_events(client, segments)
    return any(isinstance(event, UndoSent) and event.step == step for event in chain(*earlier_runs))


def _recorded_undo(step: RecordedStep | None) -> UndoOutput | None:
    """The outcome of a step's undo; None if no undo has finished."""
    match step:
        case RecordedStep(compensation=CompensationStatus.DONE | CompensationStatus.NOOP):
            return UndoOutput(effective=step.compensation is CompensationStatus.DONE, evidence=step.evidence)
        case RecordedStep(compensation=CompensationStatus.UNCLEAR):
            return UndoOutput(effective=True, evidence=step.evidence, unclear_answer=step.unclear_answer)
        case RecordedStep(check=UndoRecheck() as check):
            # The undo has finished, and its recheck has not.
            return UndoOutput(effective=check.was_undone, evidence=step.evidence, unclear_answer=check.unclear_answer)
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
