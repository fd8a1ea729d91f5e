"""Has an effect undone that its attempt reported after it was given up, unless the saga keeps the step."""

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory

from countermand.saga.execution.late_attempts import LateResult
from countermand.saga.execution.residuals import ResidualsInput
from countermand.saga.history.ledgers import all_steps, inherited_options
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import UNFINISHED, Cause, CauseKind, Compensation, SagaState
from countermand.saga.model.retries import HOLD_LATE
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject, Outcome, ProbeAnswer, SagaOptions
from countermand.saga.recovery.residuals import hold
from countermand.saga.recovery.sagas import RecordedSaga, read_recorded_saga


@activity.defn(name=HOLD_LATE)
async def hold_late_result(late: LateResult) -> None:
    """Make a late effect a residual. It fails, and so is retried, while the saga may still undo the effect itself."""
    client, saga_id = activity.client(), late.call.saga_id
    saga = await read_recorded_saga(client, saga_id)
    if saga is None:
        raise ApplicationError(f"saga {saga_id} has no history: check {late.tool} at its provider", non_retryable=True)
    if saga.state in UNFINISHED or (saga.running and saga.state is not SagaState.COMMITTED and not saga.residuals):
        raise ApplicationError(f"saga {saga_id} has not ended", category=ApplicationErrorCategory.BENIGN)
    for step in await all_steps(client, saga_id, late.call.execution):
        tool = served_tools().named(late.tool)
        if (step.no, step.tool) == (late.call.step_no, late.tool) and _is_unwanted(step, tool, saga.state):
            await reopen_step(client, saga, landed(step, tool, late.result), f"{late.tool} had its effect late")


async def reopen_step(client: Client, saga: RecordedSaga, step: RecordedStep, why: str) -> None:
    """Hand what has become known about a step, after its saga has ended, to the workflow of its residuals."""
    residuals = ResidualsInput(
        saga_id=saga.id,
        cause=Cause(kind=CauseKind.UNKNOWN, step_no=step.no, message=why),
        steps=(step,),
        mended=saga.residuals or saga.state or SagaState.COMPENSATED,
        options=await inherited_options(client, saga.id, SagaOptions(visibility=saga.state is not None)),
    )
    await hold(client, residuals, task_queue=saga.task_queue)


def _is_unwanted(step: RecordedStep, tool: AnyTool, state: SagaState | None) -> bool:
    """Whether the saga does not keep the step, and has not undone this very effect."""
    if tool.undo is None:
        # The probes of a recovery, or of the residuals' workflow, are not part of the step.
        given_up = step.outcome is Outcome.UNKNOWN and state in {SagaState.COMPENSATED, SagaState.NEEDS_ATTENTION}
        return given_up or step.probe is ProbeAnswer.NOT_LANDED
    if step.compensation is Compensation.DONE:
        return tool.repeatable
    return step.compensation is not Compensation.NONE


def landed(step: RecordedStep, tool: AnyTool, result: JsonObject) -> RecordedStep:
    """A step that had its effect after all, and has to be undone."""
    changes = {
        "outcome": Outcome.DONE,
        "result": result,
        "compensation": Compensation.PENDING if tool.undo else Compensation.NONE,
        "first_undo": None,
        "failed_undo": step.undo_ended if step.compensation is Compensation.NOOP else None,
        "message": "",
    }
    return step.model_copy(update=changes)
