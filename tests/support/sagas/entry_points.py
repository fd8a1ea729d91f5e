"""Every way to make calls, behind one signature. A new entry point joins ``EntryPoints.NAMES``."""

import asyncio
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import ClassVar

from langchain.agents import create_agent
from temporalio import workflow
from temporalio.client import Client

from countermand import Countermand, FrozenModel, Policy, Principal, SagaReport, Settings, ToolRefused
from countermand.agents import TurnContext, TurnMiddleware, plan_script_tool
from countermand.agents.batch import client as batches
from countermand.agents.batch.lines import BatchLine
from countermand.agents.batch.state import BatchSettings
from countermand.agents.chat.client import ChatClient
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.agents.models.scripted import ScriptStep
from countermand.runtime.client import load_approver
from countermand.saga import workflow_saga
from countermand.saga.client.workflow_handle import SagaWorkflowHandle
from countermand.saga.model.tool_descriptor import describe
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.workflows.messages import ApplicationSagaInput, CallDetails, CallRequest, EndRequest
from countermand.saga.workflows.user_workflow import WorkflowSaga
from countermand.testing.servers import until
from countermand.tools import JsonObject
from tests.support.models.chat_orders import BYE, calls
from tests.support.own_graphs import says
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.providers.bank import BANK
from tests.support.sagas.env import SagaEnv

Groups = list[list[tuple[str, JsonObject]]]
"""Calls by tool and arguments; those of an inner list are made in parallel."""


class Job(FrozenModel):
    """Calls to make, and to commit. Refusals are ignored, where the entry point can."""

    id: str
    groups: Groups
    policy: Policy = Policy()
    waiver: str | None = None

    @property
    def principal(self) -> Principal:
        return Principal(user="ada", tenant=self.id)

    def plan(self) -> Plan:
        steps = tuple(
            tuple(PlannedStep(tool=tool, args=args, waive_approval=self.waiver) for tool, args in group)
            for group in self.groups
        )
        return Plan(steps=steps, policy=self.policy, principal=self.principal)


@workflow.defn(sandboxed=False)
class OwnWorkflow:
    """A user's workflow, with its own ``status`` and ``approve``."""

    @workflow.run
    async def run(self, job: Job) -> SagaReport:
        async with workflow_saga(policy=job.policy, principal=job.principal) as saga:
            for group in job.groups:
                await asyncio.gather(*(self._call(saga, job, tool, args) for tool, args in group))
        return saga.report()

    @workflow.query
    def status(self) -> str:
        return "own status"

    @workflow.update
    def approve(self) -> str:
        return "own approval"

    async def _call(self, saga: WorkflowSaga, job: Job, tool: str, args: JsonObject) -> None:
        with suppress(ToolRefused):
            await saga.run(BANK[tool], args, waive_approval=job.waiver)


@dataclass
class EntryPoints:
    """Each method runs a job to its end, and sets ``saga_id`` before its first call."""

    NAMES: ClassVar = ("chat", "script", "batch", "plan", "transaction", "driven")

    client: Client
    queue: str
    settings: Settings
    model_of: Callable[..., str]
    saga_id: asyncio.Future[str] = field(default_factory=asyncio.Future[str])

    async def chat(self, job: Job) -> None:
        await self._chat(job, *(calls(*group) for group in job.groups))

    async def script(self, job: Job) -> None:
        await self._chat(job, calls(("run_plan_script", _script(job))))

    async def batch(self, job: Job) -> None:
        self.saga_id.set_result(f"{job.id}/line")
        lines = [BatchLine(number=1, id="line", text="Go.")]
        model = self.model_of(*(calls(*group) for group in job.groups), BYE)
        settings = BatchSettings(model=model, graph=self._serve(job), principal=job.principal)
        await batches.start(self.client, job.id, lines, settings, task_queue=self.queue)
        await batches.handle_of(self.client, job.id).result()

    async def plan(self, job: Job) -> None:
        self.saga_id.set_result(job.id)
        await self.client.execute_workflow(PlannedSaga.run, job.plan(), id=job.id, task_queue=self.queue)

    async def transaction(self, job: Job) -> None:
        self.saga_id.set_result(job.id)
        await self.client.execute_workflow(OwnWorkflow.run, job, id=job.id, task_queue=self.queue)

    async def driven(self, job: Job) -> None:
        driven = self._open(job)
        for group in job.groups:
            await asyncio.gather(*(self._drive(driven, self.request(BANK[tool], args)) for tool, args in group))
        await driven.end(EndRequest(commit=True))

    def _serve(self, job: Job) -> ServedGraph:
        tools = [*BANK.declared, plan_script_tool(*BANK.declared)]
        agent = create_agent(says(), tools, middleware=[TurnMiddleware()], context_schema=TurnContext, name="teller")
        graph = Countermand(BANK, name="tests").wrap(agent, policy=job.policy, rollback="on_error")
        return SagaEnv(self.client, self.queue).serve(graph)

    def _open(self, job: Job) -> SagaWorkflowHandle:
        self.saga_id.set_result(job.id)
        start = ApplicationSagaInput(lease=timedelta(minutes=5), policy=job.policy, principal=job.principal)
        return SagaWorkflowHandle(self.client, job.id, start, task_queue=self.queue)

    def request(self, tool: ToolSpec, args: JsonObject) -> CallRequest:
        """A new call, as a graph's process sends it."""
        details = CallDetails(identity=uuid.uuid4().hex, tool=describe(tool), queue=self.queue)
        return CallRequest(id=details.identity, tool=tool.name, args=args, details=details)

    async def grant(self, approval_id: str, by: str = "ada") -> None:
        await decide_approval(self.client, approval_id, granted=True, by=by, signer=load_approver(self.settings))

    async def _drive(self, driven: SagaWorkflowHandle, request: CallRequest) -> None:
        async def decided() -> bool:
            return not (await driven.status()).approvals

        if (await driven.call(request)).approval:
            await until(decided)
            await driven.call(request.model_copy(update={"id": f"{request.id}.again"}))

    async def _chat(self, job: Job, *messages: ScriptStep) -> None:
        self.saga_id.set_result(f"{job.id}/t1")
        model, principal = self.model_of(*messages, BYE), job.principal
        chat = ChatClient(
            client=self.client,
            task_queue=self.queue,
            session=job.id,
            model=model,
            graph=self._serve(job),
            tenant=principal.tenant,
        )
        await chat.result(await chat.say(SendMessageRequest(turn_id="first", text="Go.", by=principal.user)))


def _script(job: Job) -> JsonObject:
    lines = [f"try: {tool}(**{args})\nexcept RuntimeError: pass" for group in job.groups for tool, args in group]
    return {"script": "\n".join(lines)}
