"""``PlannedSaga``: runs a fixed plan, without a model, as one saga."""

import asyncio

from temporalio import workflow

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import SagaRolledBack
from countermand.saga.model.plan import (
    PLANNED_SAGA,
    InvalidArguments,
    Plan,
    PlannedStep,
    filled_args,
    invalid_plan,
    validate_plan,
)
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, SagaReport
from countermand.saga.policy.calls import Caller, Consent
from countermand.saga.policy.guard import Guard
from countermand.saga.transaction import current_guard, transaction


@workflow.defn(name=PLANNED_SAGA)
class PlannedSaga:
    """Runs a plan; a step that is refused or fails rolls everything back. Always returns the saga's report."""

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        """Run the plan until it is committed or rolled back."""
        try:
            async with transaction(plan.options, policy=plan.policy, principal=plan.principal) as saga:
                await run_plan(current_guard(), plan, derivable=plan.is_derivable)
        except SagaRolledBack as error:
            return error.report
        # Not inside the block: a saga cancelled after its pivot commits, and the block's exception is swallowed.
        return saga.report()


async def run_plan(guard: Guard, plan: Plan, *, derivable: bool) -> None:
    """Make a plan's calls; ``derivable`` if a reader of the history finds the plan. Raises as ``Guard.run``."""
    groups = [[(step, _tool_of(step)) for step in group] for group in plan.groups()]
    guard.saga.expect_irreversible(plan.irreversible_steps(served_tools()))
    made: list[Step] = []
    try:
        validate_plan(groups)
        for group in groups:
            results = {no: step.result or {} for no, step in enumerate(made, start=1)}
            recorded = {no for no, step in enumerate(made, start=1) if step.is_recorded}
            admitted = [
                guard.admit(
                    await guard.prepare(tool, filled_args(step, tool, results), Caller()),
                    consent=Consent.waiver(step.waive_approval),
                    derivable=derivable and (tool.effect is Effect.READ or step.sources <= recorded),
                )
                for step, tool in group
            ]
            # No call of a group is made before all may be: one of them might be irreversible.
            for call in admitted:
                await guard.clear(call)
            await asyncio.gather(*map(guard.run, admitted))
            made += [call.step for call in admitted]
    except InvalidArguments as error:
        guard.saga.journal.record_verdict(error.tool.name, digest(error.given), rule="schema", verdict="refused")
        raise


def _tool_of(step: PlannedStep) -> AnyTool:
    tool = served_tools().get(step.tool)
    if tool is None:
        raise invalid_plan(f"the plan names an unknown tool: {step.tool!r}")
    return tool
