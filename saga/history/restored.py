"""What a restore leaves in Temporal: workflows that it has stopped, and sagas that it holds for a person."""

from typing import NoReturn

from temporalio.client import Client, WorkflowExecution, WorkflowExecutionStatus, WorkflowHistoryEventFilterType

from countermand.saga.history.runs import describe_workflow
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.ids import RESIDUALS, StepKey
from countermand.saga.model.reports import Compensation
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import Effect, Frozen, Outcome, StepContext

RESTORED = "countermand.restored"
"""In the memo of the residuals of a saga that a restore has held. The janitor never undoes such a saga."""

STOPPED = "it was running in a backup that was restored"
"""The reason with which a restore terminates a workflow."""

_LAST = 999
"""No saga has a step with this number."""


def _never_called(*_given: object) -> NoReturn:
    raise NotImplementedError("it only stands for calls that no history has")


AFTER_BACKUP = Tool(
    name="anything_after_the_backup",
    description="Whatever a saga did after a backup was taken.",
    effect=Effect.IRREVERSIBLE,
    args=Frozen,
    result=Frozen,
    forward=_never_called,
)
"""Every held saga has it as a step in doubt, so that undoing the known steps does not make it ``compensated``."""


def after_backup(like: StepContext) -> RecordedStep:
    """The step that represents the unknown rest of a call's saga."""
    key = StepKey(like.saga_id, like.execution, _LAST)
    call = StepContext(**key._asdict(), key=str(key), principal=like.principal, session=like.session)
    return RecordedStep(tool=AFTER_BACKUP.name, call=call, args={}, outcome=Outcome.UNKNOWN, stray_attempt=False)


def for_a_person(step: RecordedStep) -> RecordedStep:
    """The step without an undo or a second check that would run by itself."""
    if step.compensation is Compensation.PENDING:
        begun = {
            "compensation": Compensation.FAILED,
            "message": "it was under way in the backup, and may have finished",
        }
        return step.model_copy(update=begun if step.undo_no else {"compensation": Compensation.NONE})
    if step.compensation in {Compensation.DONE, Compensation.NOOP}:
        return step.model_copy(update={"first_undo": step.first_undo or step.compensation})
    return step


async def was_held(client: Client, saga_id: str, run_id: str | None = None) -> bool:
    """Whether a restore has held a saga's run, by default its newest. That stays true once a person has settled it."""
    residuals = await describe_workflow(client, f"{RESIDUALS}{saga_id}")
    if residuals is None or RESTORED not in residuals.raw_info.memo.fields:
        return False
    saga = await describe_workflow(client, saga_id, run_id)
    return saga is None or saga.start_time <= residuals.start_time


async def was_stopped(client: Client, run: WorkflowExecution | None) -> bool:
    """Whether a restore has terminated a run."""
    if run is None or run.status is not WorkflowExecutionStatus.TERMINATED:
        return False
    handle = client.get_workflow_handle(run.id, run_id=run.run_id)
    last = await anext(handle.fetch_history_events(event_filter_type=WorkflowHistoryEventFilterType.CLOSE_EVENT))
    return last.workflow_execution_terminated_event_attributes.reason == STOPPED
