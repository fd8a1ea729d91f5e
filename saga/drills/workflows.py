"""The workflows of drills: a saga that is undone on purpose, and the round of all tools that starts one for each."""

from datetime import datetime

from pydantic import Field
from temporalio import workflow
from temporalio.exceptions import ApplicationError, ChildWorkflowError

from countermand.saga.execution.activity_calls import call_probe
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import SagaFailed, SagaRolledBack
from countermand.saga.model.plan import Plan
from countermand.saga.model.reports import Cause, CauseKind, Compensation, SagaReport
from countermand.saga.model.types import Frozen, ProbeAnswer, Text
from countermand.saga.model.workflow_ids import DRILL
from countermand.saga.planned import run_plan
from countermand.saga.transaction import current_guard, transaction


class DrillResult(Frozen):
    """The result of a tool's drill."""

    tool: str
    saga_id: str
    ended: datetime
    problem: Text = Field(default="", description="Why the undo is not proven; empty if it is.")


@workflow.defn(name="UndoDrill")
class UndoDrill:
    """A saga that is undone once its last call is found by its probe.

    It completes only if the undo took effect and the probe no longer finds the call. So a completed workflow is the
    proof, and nothing else has to be stored.
    """

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        """Make the plan's calls, and undo them.

        Raises:
            ApplicationError: The undo of the last call is not proven; the message says why.
        """
        last: Step | None = None
        try:
            async with transaction(plan.options, policy=plan.policy):
                guard = current_guard()
                await run_plan(guard, plan)
                last = guard.saga.steps[-1]
                if (await call_probe(last)).answer is not ProbeAnswer.LANDED:
                    raise SagaFailed(Cause(kind=CauseKind.UNKNOWN, message="the probe does not find the call"))
                raise SagaFailed(Cause(kind=CauseKind.ABORTED, message="a drill undoes its calls"))
        except SagaRolledBack as error:
            report = error.report
        if problem := await _problem(report, last):
            raise ApplicationError(problem, type="NotProven", non_retryable=True)
        return report


async def _problem(report: SagaReport, last: Step | None) -> str:
    """Why the undo of a drill's last step is not proven; empty if it is."""
    if report.residuals:
        return "; ".join(left.message for left in report.residuals)
    if last is None or report.cause is None or report.cause.kind is not CauseKind.ABORTED:
        return report.cause.message if report.cause else "the calls were not made"
    if last.compensation is not Compensation.DONE:
        return "the undo reported that there was nothing to undo"
    answer = (await call_probe(last)).answer
    return "" if answer is ProbeAnswer.NOT_LANDED else f"the probe returned {answer} after the undo"


@workflow.defn(name="UndoDrills")
class UndoDrills:
    """One drill after the other, because canaries may use the same host name or the same stock."""

    @workflow.run
    async def run(self, plans: tuple[Plan, ...]) -> tuple[DrillResult, ...]:
        """Run the drills; one that fails does not stop the others."""
        return tuple([await _drill(plan) for plan in plans])


async def _drill(plan: Plan) -> DrillResult:
    tool = plan.groups()[-1][-1].tool
    saga_id = f"{DRILL}{tool}/{workflow.uuid4()}"
    try:
        await workflow.execute_child_workflow(
            UndoDrill.run, plan, id=saga_id, parent_close_policy=workflow.ParentClosePolicy.ABANDON
        )
    except ChildWorkflowError as error:
        return DrillResult(tool=tool, saga_id=saga_id, ended=workflow.now(), problem=_reason(error))
    return DrillResult(tool=tool, saga_id=saga_id, ended=workflow.now())


def _reason(error: ChildWorkflowError) -> str:
    return error.cause.message if isinstance(error.cause, ApplicationError) else str(error.cause or error)
