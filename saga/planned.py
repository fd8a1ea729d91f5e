"""``PlannedSaga``: runs a fixed plan, without a model, as one saga."""

import asyncio

from temporalio import workflow

from countermand.saga.model.errors import SagaRolledBack
from countermand.saga.model.plan import PLANNED_SAGA, Plan, PlannedStep, filled_args, invalid_plan, validate_plan
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, SagaReport
from countermand.saga.transaction import transaction


@workflow.defn(name=PLANNED_SAGA)
class PlannedSaga:
    """Runs a plan; a step that is refused or fails rolls everything back. Always returns the saga's report."""

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        """Run the plan until it is committed or rolled back."""
        try:
            async with transaction(plan.options) as saga:
                groups = [[(step, _tool_of(step)) for step in group] for group in plan.groups()]
                validate_plan(groups)
                for group in groups:
                    results = {step.no: step.result or {} for step in saga.steps}
                    recorded = {step.no for step in saga.steps if step.is_recorded}
                    calls = [(step, tool, filled_args(step, tool, results)) for step, tool in group]
                    steps = [
                        saga.register(tool, args, derivable=tool.effect is Effect.READ or step.sources <= recorded)
                        for step, tool, args in calls
                    ]
                    for step in steps:
                        saga.launch(step)
                    await asyncio.gather(*(saga.finish(step) for step in steps))
        except SagaRolledBack as error:
            return error.report
        # Not inside the block: a saga cancelled after its pivot commits, and the block's exception is swallowed.
        return saga.report()


def _tool_of(step: PlannedStep) -> AnyTool:
    tool = served_tools().get(step.tool)
    if tool is None:
        raise invalid_plan(f"the plan names an unknown tool: {step.tool!r}")
    return tool
