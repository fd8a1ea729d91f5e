"""``PlannedSaga``: runs a fixed plan, without a model, as one saga."""

import asyncio
import json
import uuid
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext

from temporalio import workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import Step
from countermand.saga.history.requests import if_found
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
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import served_tools
from countermand.saga.policy.calls import Caller, Consent
from countermand.saga.policy.guard import Guard
from countermand.saga.recovery.sagas import read_report, read_saga, read_state
from countermand.saga.requests import Request, start_once
from countermand.saga.transaction import current_guard, transaction


@workflow.defn(name=PLANNED_SAGA, sandboxed=False)
class PlannedSaga:
    """Runs a plan; a step that is refused or fails rolls everything back. Always returns the saga's report."""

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


async def execute_plan(
    client: Client,
    plan: Plan,
    *,
    task_queue: str,
    idempotency_key: str | None = None,
    admitted: Callable[[], AbstractAsyncContextManager[bool]] = lambda: nullcontext(enter_result=False),
) -> SagaReport:
    """Run a plan, and return its report.

    Args:
        client: Connected with ``CountermandPlugin``.
        plan: The plan.
        task_queue: The queue of a worker that serves the plan's tools.
        idempotency_key: A repeat gets the report of the first call, unless that was rolled back completely.
        admitted: Surrounds the start, and may make it wait. It yields whether Temporal is congested.

    Raises:
        IdempotencyError: The key was used for other steps.
    """

    async def start(saga_id: str, memo: Mapping[str, str]) -> None:
        once = WorkflowIDReusePolicy.REJECT_DUPLICATE
        await client.start_workflow(
            PlannedSaga.run, plan, id=saga_id, task_queue=task_queue, id_reuse_policy=once, memo=memo
        )

    async def start_or_find() -> tuple[str, bool]:
        if idempotency_key is None:
            saga_id = f"plan-{uuid.uuid4().hex}"
            await start(saga_id, {})
            return saga_id, True
        # Not its policy or its options: a new version of the application may have changed them.
        content = digest(json.dumps(plan.model_dump(mode="json", include={"steps"}), sort_keys=True))
        return await start_once(client, Request(idempotency_key, task_queue, plan.principal, content), start)

    async with admitted() as is_congested:
        saga_id, is_new = await start_or_find()
        if is_congested:
            # Temporal takes a start before any worker has, so the start alone would not show how busy those are.
            await read_report(client, saga_id)
    result = client.get_workflow_handle_for(PlannedSaga.run, saga_id).result()
    if is_new:
        return await result
    # Only its record may be left; and a saga that was revoked since must not be reported as committed.
    first = await if_found(result)
    if first is not None and await read_state(client, saga_id) in {None, first.state}:
        return first
    return (await read_saga(client, saga_id)).as_report()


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
