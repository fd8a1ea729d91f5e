"""A user's workflow that takes its calls as data, so that a test or a benchmark needs no workflow of its own."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import override

from pydantic import BaseModel, Field, JsonValue, ValidationError
from temporalio import workflow
from temporalio.client import Client
from temporalio.common import WorkflowIDReusePolicy
from temporalio.worker import ReplayerConfig, WorkerConfig

from countermand import CountermandPlugin, FrozenModel, Policy, Principal, SagaReport, SagaRolledBack, ToolUnavailable
from countermand.saga import SagaOptions, served_tools, workflow_saga
from countermand.saga.audit.entries import digest
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.idempotency.requests import IdempotentRequest, start_once
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.workflows.user_workflow import WorkflowSaga
from countermand.tools import JsonObject


class PlannedStep(FrozenModel):
    """One call. ``results`` has the arguments that come from earlier results, as ``(step number, field)``."""

    tool: str
    args: dict[str, JsonValue] = Field(default_factory=dict)
    results: dict[str, tuple[int, str] | list[tuple[int, str]]] = Field(default_factory=dict)
    waive_approval: str | None = None

    def arguments(self, earlier: Sequence[JsonObject]) -> JsonObject:
        filled = dict(self.args)
        for name, source in self.results.items():
            if isinstance(source, list):
                filled[name] = [earlier[no - 1][field] for no, field in source]
            else:
                no, field = source
                filled[name] = earlier[no - 1][field]
        return filled


class Plan(FrozenModel):
    """The calls of one saga, numbered from 1. Those in an inner tuple run in parallel."""

    steps: tuple[PlannedStep | tuple[PlannedStep, ...], ...]
    policy: Policy = Field(default_factory=Policy)
    principal: Principal = Principal()
    options: SagaOptions = SagaOptions()

    def groups(self) -> list[tuple[PlannedStep, ...]]:
        return [(step,) if isinstance(step, PlannedStep) else step for step in self.steps]


# Not sandboxed, for speed: in Temporal's sandbox, Python runs at a third of its pace.
@workflow.defn(sandboxed=False)
class PlannedSaga:
    """Runs a plan, and returns its report. A call that is refused or fails rolls the saga back."""

    @workflow.run
    async def run(self, plan: Plan) -> SagaReport:
        results: list[JsonObject] = []
        try:
            async with workflow_saga(plan.options, policy=plan.policy, principal=plan.principal) as saga:
                for group in plan.groups():
                    if len(group) == 1:
                        # ``gather`` would raise a cancel that the saga ignores after its pivot.
                        results.append(await _call(saga, group[0], results))
                    else:
                        results += await asyncio.gather(*(_call(saga, step, results) for step in group))
        except SagaRolledBack as error:
            return error.report
        return saga.report()


async def _call(saga: WorkflowSaga, step: PlannedStep, earlier: Sequence[JsonObject]) -> JsonObject:
    tool = served_tools()[step.tool]
    args = step.arguments(earlier)
    # The saga validates JSON strictly, and would refuse a number as a duration. What is invalid anyway is left to it.
    with suppress(ValidationError):
        args = tool.args.model_validate(args)
    try:
        result: BaseModel = await saga.run(tool, args, waive_approval=step.waive_approval)
    except ToolUnavailable:
        if not tool.optional:
            raise
        return {}
    return result.model_dump(mode="json")


class PlansPlugin(CountermandPlugin):
    """Also registers ``PlannedSaga`` with each worker and replayer."""

    @override
    def configure_worker(self, config: WorkerConfig) -> WorkerConfig:
        config["workflows"] = [*config.get("workflows", ()), PlannedSaga]
        return super().configure_worker(config)

    @override
    def configure_replayer(self, config: ReplayerConfig) -> ReplayerConfig:
        config["workflows"] = [*config.get("workflows", ()), PlannedSaga]
        return super().configure_replayer(config)


async def execute_plan(client: Client, plan: Plan, *, task_queue: str, idempotency_key: str) -> SagaReport:
    """Run a plan once for its key, by the functions that graphs and blocks use, and return its current report."""

    async def start(saga_id: str, memo: Mapping[str, str]) -> None:
        await client.start_workflow(
            PlannedSaga.run,
            plan,
            id=saga_id,
            task_queue=task_queue,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            memo=memo,
        )

    steps = digest(plan.model_dump_json(include={"steps"}))
    started = await start_once(client, IdempotentRequest(idempotency_key, task_queue, plan.principal, steps), start)
    await if_found(client.get_workflow_handle(started.saga_id).result())
    return (await read_saga(client, started.saga_id)).as_report()
