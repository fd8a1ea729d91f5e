"""Every way to make calls, behind one signature. A new entry point joins ``EntryPoints.NAMES``."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from typing import ClassVar

from temporalio import workflow
from temporalio.client import Client

from countermand import (
    Agent,
    Frozen,
    JsonObject,
    Plan,
    PlannedSaga,
    PlannedStep,
    Policy,
    Principal,
    Saga,
    SagaReport,
    Team,
    ToolRefused,
    tool_for,
    transaction,
)
from countermand.agents.conversation.client import Chat
from countermand.agents.conversation.state import Say
from countermand.agents.models.scripted import ScriptStep
from countermand.agents.swarm import client as swarms
from countermand.agents.swarm.batch_store import split_into_pages
from countermand.agents.swarm.line import Line
from countermand.agents.swarm.state import SwarmState
from countermand.saga.driven.client import DrivenTransaction
from countermand.saga.driven.messages import CallRequest, OpenTransaction
from tests.support.mcp.gateways import Gateway, call, text_of
from tests.support.models.chat_orders import BYE, COMMIT, calls
from tests.support.providers.bank import BANK

Groups = list[list[tuple[str, JsonObject]]]
"""Calls by tool and arguments; those of an inner list are made in parallel."""


@cache
def _sdk_tools() -> dict[str, Callable[..., Awaitable[str]]]:
    """On first use, so that only the test processes that need the SDK import it."""
    return {name: tool_for("pydantic-ai", tool).function for name, tool in BANK.items()}


class Job(Frozen):
    """Calls to make, and to commit. Refusals are ignored, where the entry point can."""

    id: str
    groups: Groups
    policy: Policy = Policy()
    through_sdk: bool = False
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
        async with transaction(policy=job.policy, principal=job.principal) as saga:
            for group in job.groups:
                await asyncio.gather(*(self._call(saga, job, tool, args) for tool, args in group))
        return saga.report()

    @workflow.query
    def status(self) -> str:
        return "own status"

    @workflow.update
    def approve(self) -> str:
        return "own approval"

    async def _call(self, saga: Saga, job: Job, tool: str, args: JsonObject) -> None:
        if job.through_sdk:
            await _sdk_tools()[tool](**args)
            return
        with suppress(ToolRefused):
            await saga.run(BANK[tool], args, waive_approval=job.waiver)


@dataclass
class EntryPoints:
    """Each method runs a job to its end, and sets ``saga_id`` before its first call."""

    NAMES: ClassVar = ("team", "script", "swarm", "plan", "transaction", "tool_for", "driven", "gateway")

    client: Client
    queue: str
    mcp_gateway: Gateway
    model_of: Callable[..., str]
    saga_id: asyncio.Future[str] = field(default_factory=asyncio.Future[str])

    async def team(self, job: Job) -> None:
        await self._chat(job, *(calls(*group) for group in job.groups))

    async def script(self, job: Job) -> None:
        lines = [f"try: {tool}(**{args})\nexcept RuntimeError: pass" for group in job.groups for tool, args in group]
        await self._chat(job, calls(("run_plan_script", {"script": "\n".join(lines)})))

    async def swarm(self, job: Job) -> None:
        self.saga_id.set_result(f"{job.id}/line")
        lines = [Line(number=1, id="line", text="Go.")]
        model = self.model_of(*(calls(*group) for group in job.groups), COMMIT, BYE)
        state = SwarmState(
            batch=split_into_pages(job.id, lines)[0], model=model, team=_team(job), principal=job.principal
        )
        await swarms.start(self.client, job.id, lines, state, task_queue=self.queue)
        await swarms.handle_of(self.client, job.id).result()

    async def plan(self, job: Job) -> None:
        self.saga_id.set_result(job.id)
        await self.client.execute_workflow(PlannedSaga.run, job.plan(), id=job.id, task_queue=self.queue)

    async def transaction(self, job: Job) -> None:
        self.saga_id.set_result(job.id)
        await self.client.execute_workflow(OwnWorkflow.run, job, id=job.id, task_queue=self.queue)

    async def tool_for(self, job: Job) -> None:
        _sdk_tools()  # The import takes longer than a workflow task may.
        await self.transaction(job.model_copy(update={"through_sdk": True}))

    async def driven(self, job: Job) -> None:
        self.saga_id.set_result(job.id)
        start = OpenTransaction(lease=timedelta(minutes=5), policy=job.policy, principal=job.principal)
        driven = DrivenTransaction(self.client, job.id, start, task_queue=self.queue)
        for turn, group in enumerate(job.groups):
            requests = [CallRequest(id=f"{turn}.{no}", tool=tool, args=args) for no, (tool, args) in enumerate(group)]
            await asyncio.gather(*map(driven.call, requests))
        await driven.end(commit=True)

    async def gateway(self, job: Job) -> None:
        policy = Policy.model_validate_json(
            job.policy.model_dump_json().replace('"debit"', '"bank/debit"').replace('"wire"', '"bank/wire"')
        )
        async with self.mcp_gateway.with_policy(policy, job.principal) as gateway, gateway.connect() as mcp:
            self.saga_id.set_result(text_of(await call(mcp, "begin")).split()[1])
            for group in job.groups:
                await asyncio.gather(*(call(mcp, tool, **args) for tool, args in group))
            await call(mcp, "commit")

    async def _chat(self, job: Job, *messages: ScriptStep) -> None:
        self.saga_id.set_result(f"{job.id}/t1")
        model, principal = self.model_of(*messages, COMMIT, BYE), job.principal
        chat = Chat(
            client=self.client,
            task_queue=self.queue,
            session=job.id,
            model=model,
            team=_team(job),
            tenant=principal.tenant,
        )
        await chat.result(await chat.say(Say(turn_id="first", text="Go.", by=principal.user)))


def _team(job: Job) -> Team:
    return Team(agents=(Agent(name="teller", instructions="Go.", tools=(*BANK, "run_plan_script")),), policy=job.policy)
