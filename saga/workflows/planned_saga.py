"""``PlannedSaga``: runs a fixed plan, without a model, as one saga.

A plan is a list of groups of calls. The calls of one group run in parallel, and their arguments may refer to the
results of earlier groups. No model could choose another call after a refusal, so any refusal rolls the saga back.
"""

import asyncio
import json
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext

from temporalio import workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy

from countermand.saga.audit.entries import digest
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.idempotency.requests import IdempotentRequest, SagaStartResult, start_once
from countermand.saga.model.errors import SagaRolledBack, ToolUnavailable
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
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import served_tools
from countermand.saga.policy.calls import AdmittedCall, ApprovalOutcome, CallOrigin
from countermand.saga.policy.guard import PolicyGuard
from countermand.saga.recovery.saga_reader import read_report, read_saga, read_state
from countermand.saga.workflows.user_workflow import current_guard, workflow_saga


# Not sandboxed, for speed: in Temporal's sandbox, Python runs at a third of its pace.
@workflow.defn(name=PLANNED_SAGA, sandboxed=False)
class PlannedSaga:
    """Runs a plan; a step that is refused or fails rolls everything back. Always returns the saga's report."""

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        """Run the plan until it is committed or rolled back."""
        try:
            async with workflow_saga(plan.options, policy=plan.policy, principal=plan.principal) as saga:
                await run_plan(current_guard(), plan)
        except SagaRolledBack as error:
            return error.report
        # This can't be inside the block. If the saga is cancelled after its pivot and commits all the same, the rest
        # of the block is skipped, and ``workflow_saga`` raises nothing.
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
        await client.start_workflow(
            PlannedSaga.run,
            plan,
            id=saga_id,
            task_queue=task_queue,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            memo=memo,
        )

    async def start_or_find() -> SagaStartResult:
        if idempotency_key is None:
            saga_id = f"plan-{uuid.uuid4().hex}"
            await start(saga_id, {})
            return SagaStartResult(saga_id, is_new=True)
        # Only the steps identify the request. A new version of the application may have changed the policy or options.
        steps = json.dumps(plan.model_dump(mode="json", include={"steps"}), sort_keys=True)
        return await start_once(
            client, IdempotentRequest(idempotency_key, task_queue, plan.principal, digest(steps)), start
        )

    async with admitted() as is_congested:
        attempt = await start_or_find()
        if is_congested:
            # Temporal accepts a start without any worker, so the start alone would not show how busy the workers are.
            # This query needs a worker, and keeps the caller's permit until one has answered.
            await read_report(client, attempt.saga_id)

    if attempt.is_new:
        return await client.get_workflow_handle_for(PlannedSaga.run, attempt.saga_id).result()
    return await _report_for_repeat(client, attempt.saga_id)


async def _report_for_repeat(client: Client, saga_id: str) -> SagaReport:
    """The report for a repeated request: that of the first request, unless the saga's state has changed since."""
    first = await if_found(client.get_workflow_handle_for(PlannedSaga.run, saga_id).result())
    if first is not None:
        state = await read_state(client, saga_id)
        if state is None or state == first.state:
            return first
    # Only the saga's record is left, or the saga was revoked since, and must not be reported as committed.
    saga = await read_saga(client, saga_id)
    return saga.as_report()


async def run_plan(guard: PolicyGuard, plan: Plan) -> None:
    """Make a plan's calls, one group after the other. Raises as ``PolicyGuard.run``."""
    groups = [_with_tools(group) for group in plan.groups()]
    guard.saga.expect_irreversible(plan.irreversible_steps(served_tools()))
    made: list[SagaStep] = []
    try:
        validate_plan(groups)
        for group in groups:
            made += await _run_group(guard, group, made)
    except InvalidArguments as error:
        # The guard never sees such a call, and every call needs a verdict in the audit log.
        guard.saga.journal.record_verdict(error.tool.name, digest(error.given), rule="schema", verdict="refused")
        raise


async def _run_group(
    guard: PolicyGuard, group: Sequence[tuple[PlannedStep, ToolSpec]], earlier: Sequence[SagaStep]
) -> list[SagaStep]:
    """Make the calls of one group in parallel, with the results of the ``earlier`` steps, and return their steps."""
    results = {no: step.forward.result or {} for no, step in enumerate(earlier, start=1)}
    admitted: list[AdmittedCall] = []
    for planned, tool in group:
        prepared = await guard.prepare(tool, filled_args(planned, tool, results), CallOrigin())
        admitted.append(guard.admit(prepared, approval=ApprovalOutcome.waiver(planned.waive_approval)))

    # ``clear`` waits for a call's approval and daily limit. No call of a group is made before all are cleared, because
    # an irreversible call could not be undone if its sibling were then refused.
    for call in admitted:
        await guard.clear(call)
    await asyncio.gather(*(_run_call(guard, call) for call in admitted))
    return [call.step for call in admitted]


async def _run_call(guard: PolicyGuard, call: AdmittedCall) -> None:
    """Make a call. The plan needs it, even if it is a read, unless its tool declares ``on_failure="continue"``."""
    try:
        await guard.run(call)
    except ToolUnavailable:
        if call.step.tool.execution.on_failure != "continue":
            raise


def _with_tools(group: Sequence[PlannedStep]) -> list[tuple[PlannedStep, ToolSpec]]:
    """Pair each step with the served tool that it names. A plan with an unknown tool fails before its first call."""
    return [(step, _tool_of(step)) for step in group]


def _tool_of(step: PlannedStep) -> ToolSpec:
    tool = served_tools().get(step.tool)
    if tool is None:
        raise invalid_plan(f"the plan names an unknown tool: {step.tool!r}")
    return tool
