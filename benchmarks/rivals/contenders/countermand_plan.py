# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""Countermand: a planned saga whose tool makes a step's call, undoes it, and asks the provider whether it landed.

For an edited message, a wrapped agent with a scripted model calls the same tool.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import providers
from langchain.agents import create_agent
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.memory import InMemorySaver
from temporalio.client import Client, WorkflowFailureError, WorkflowHandle

from countermand import (
    Countermand,
    Plan,
    PlannedStep,
    Principal,
    SagaReport,
    Settings,
    StepContext,
    ToolRefused,
    ToolUnavailable,
)
from countermand.operations import settled
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga import PlannedSaga, SagaOptions
from countermand.saga.audit.keys import create_development_key
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.idempotency.requests import IdempotentRequest
from countermand.saga.model.ids import RECOVER
from countermand.saga.model.tool_options import Guarantees
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, ProbeAnswer, ProbeResult, UndoResult
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.workflows.planned_saga import execute_plan
from countermand.testing import ScriptedModel
from countermand.tools.decorators import compensable

QUEUE = "countermand"


class Step(FrozenModel):
    """The step to make."""

    step: str
    order: str


async def undo_step(_call: StepContext, args: Step, _result: Step | None) -> UndoResult:
    """Undo the call."""
    await asyncio.to_thread(providers.undo, args.step, args.order)
    return UndoResult(effective=True)


async def find_step(_call: StepContext, args: Step) -> ProbeResult[Step]:
    """Ask whether the call landed."""
    answer = ProbeAnswer(await asyncio.to_thread(providers.probe, args.step, args.order))
    return ProbeResult(answer, args if answer is ProbeAnswer.LANDED else None)


@compensable(
    undo=undo_step,
    probe=find_step,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def call_step(_call: StepContext, args: Step) -> Step:
    """Make a step's call."""
    try:
        await asyncio.to_thread(providers.call, args.step, args.order)
    except providers.Refused as refused:
        raise ToolRefused(str(refused)) from None
    except providers.Unavailable as unavailable:
        raise ToolUnavailable(str(unavailable)) from None
    return args


class CountermandDesk:
    """Starts planned sagas, with the order as their idempotency key."""

    def __init__(self, client: Client, folder: Path) -> None:
        self._client, self._folder = client, folder

    async def place(self, order: str) -> None:
        """Run the plan."""
        steps = tuple(PlannedStep(tool="call_step", args={"step": step, "order": order}) for step in providers.STEPS)
        plan = Plan(steps=steps, options=SagaOptions(max_attempts=providers.ATTEMPTS))
        with suppress(WorkflowFailureError):
            await execute_plan(self._client, plan, task_queue=QUEUE, idempotency_key=order)

    async def edit(self, order: str) -> None:
        """Order in a chat, and then edit that message."""
        create_development_key(self._folder)
        settings = Settings(
            temporal_host=os.environ["TEMPORAL_HOST"], state_folder=self._folder, accept_plain_payloads=True
        )
        saver, thread = InMemorySaver(), RunnableConfig(configurable={"thread_id": order})
        async with Countermand(call_step, name="rivals", settings=settings) as sagas:
            for said in (order, f"{order}-edited"):
                calls: list[Any] = [{"step": step, "order": said} for step in providers.STEPS]
                model = ScriptedModel.calling("call_step", *calls)
                agent: Any = sagas.wrap(create_agent(model, [call_step], checkpointer=saver), on_fork="undo")
                await agent.ainvoke({"messages": [said]}, thread)
                *_, first = agent.get_state_history({"configurable": {"thread_id": order}})
                thread = first.config

    async def recover(self, order: str) -> None:
        """Wait for the saga and, if it was terminated, recover it as the janitor does."""
        saga = self._saga_of(order)
        with suppress(WorkflowFailureError):
            if (report := await if_found(saga.result())) is None:
                return
            await settled(self._client, report)
        if await recover(self._client, saga.id):
            await self._client.get_workflow_handle(f"{RECOVER}{saga.id}").result()

    async def cancel(self, order: str) -> None:
        """Cancel the workflow."""
        await self._saga_of(order).cancel()

    async def terminate(self, order: str) -> None:
        """Terminate the workflow."""
        await self._saga_of(order).terminate()

    def _saga_of(self, order: str) -> WorkflowHandle[PlannedSaga, SagaReport]:
        return self._client.get_workflow_handle_for(
            PlannedSaga.run, f"{IdempotentRequest(order, QUEUE, Principal(), '').name}1"
        )


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[CountermandDesk]:
    """Run a worker."""
    client = await Client.connect(os.environ["TEMPORAL_HOST"], plugins=[CountermandPlugin(Toolset(call_step))])
    async with build_worker(client, task_queue=QUEUE):
        yield CountermandDesk(client, folder)
