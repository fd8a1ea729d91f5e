"""``PlannedSaga``: runs a fixed plan, without a model, as one saga."""

import asyncio

from temporalio import workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.history.start_input import read_start_input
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
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.serving import served_tools
from countermand.saga.model.tool import AnyTool
from countermand.saga.policy.calls import Caller, Consent
from countermand.saga.policy.guard import Guard
from countermand.saga.transaction import current_guard, transaction


@workflow.defn(name=PLANNED_SAGA)
class PlannedSaga:
    """Runs a plan; a step that is refused or fails rolls everything back. Always returns the saga's report.

    Example::

        report = await client.execute_workflow(PlannedSaga.run, plan, id="loan-7", task_queue="orders")
    """

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        """Run the plan until it is committed or rolled back."""
        try:
            async with transaction(plan.options, policy=plan.policy, principal=plan.principal) as saga:
                await run_plan(current_guard(), plan)
        except SagaRolledBack as error:
            return error.report
        # Not inside the block: a saga cancelled after its pivot commits, and the block's exception is swallowed.
        return saga.report()


async def execute_plan(client: Client, plan: Plan, *, saga_id: str, task_queue: str) -> SagaReport:
    """Run a plan once: repeating the call, within Temporal's retention, returns the report of the first.

    Args:
        client: Connected with ``CountermandPlugin``.
        plan: The plan.
        saga_id: Names the business transaction, such as an order. Use another one to try again after a rollback.
        task_queue: The queue of a worker that serves the plan's tools.

    Raises:
        WorkflowAlreadyStartedError: The id was used for other steps, or for another principal.
    """
    once = WorkflowIDReusePolicy.REJECT_DUPLICATE
    try:
        saga = await client.start_workflow(
            PlannedSaga.run, plan, id=saga_id, task_queue=task_queue, id_reuse_policy=once
        )
    except WorkflowAlreadyStartedError:
        saga = client.get_workflow_handle_for(PlannedSaga.run, saga_id)
        if (await saga.describe()).workflow_type != PLANNED_SAGA:
            raise
        first = await read_start_input(client, saga_id, Plan)
        if (first.steps, first.principal) != (plan.steps, plan.principal):
            raise
    return await saga.result()


async def run_plan(guard: Guard, plan: Plan) -> None:
    """Make a plan's calls. Raises as ``Guard.run``."""
    groups = [[(step, _tool_of(step)) for step in group] for group in plan.groups()]
    guard.saga.expect_irreversible(plan.irreversible_steps(served_tools()))
    made: list[Step] = []
    try:
        validate_plan(groups)
        for group in groups:
            results = {no: step.result or {} for no, step in enumerate(made, start=1)}
            admitted = [
                guard.admit(
                    await guard.prepare(tool, filled_args(step, tool, results), Caller()),
                    consent=Consent.waiver(step.waive_approval),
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
