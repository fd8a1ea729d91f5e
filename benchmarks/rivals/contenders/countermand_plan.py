"""Countermand: a planned saga whose tool makes a step's call, undoes it, and asks the provider whether it landed."""

import asyncio
import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import providers
from temporalio.client import Client, WorkflowFailureError

from countermand import Plan, PlannedSaga, PlannedStep, SagaOptions, StepContext, ToolRefused, ToolUnavailable
from countermand.operations import settled
from countermand.runtime.plugin import CountermandPlugin
from countermand.runtime.worker import build_worker
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen, ProbeAnswer, Probed, Undone
from countermand.saga.model.workflow_ids import RECOVER
from countermand.saga.recovery.recover import recover
from countermand.tools.decorator import compensable
from countermand.tools.options import Guarantees

QUEUE = "countermand"


class Step(Frozen):
    """The step to make."""

    step: str


async def undo_step(call: StepContext, args: Step, _result: Step | None) -> Undone:
    """Undo the call."""
    await asyncio.to_thread(providers.undo, args.step, call.saga_id)
    return Undone(effective=True)


async def find_step(call: StepContext, args: Step) -> Probed[Step]:
    """Ask whether the call landed."""
    answer = ProbeAnswer(await asyncio.to_thread(providers.probe, args.step, call.saga_id))
    return Probed(answer, args if answer is ProbeAnswer.LANDED else None)


@compensable(
    undo=undo_step,
    probe=find_step,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def call_step(call: StepContext, args: Step) -> Step:
    """Make a step's call."""
    try:
        await asyncio.to_thread(providers.call, args.step, call.saga_id)
    except providers.Refused as refused:
        raise ToolRefused(str(refused)) from None
    except providers.Unavailable as unavailable:
        raise ToolUnavailable(str(unavailable)) from None
    return args


class CountermandDesk:
    """Starts planned sagas."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def place(self, order: str) -> None:
        """Run the plan."""
        steps = tuple(PlannedStep(tool="call_step", args={"step": step}) for step in providers.STEPS)
        plan = Plan(steps=steps, options=SagaOptions(max_attempts=providers.ATTEMPTS))
        with suppress(WorkflowFailureError):
            await self._client.execute_workflow(PlannedSaga.run, plan, id=order, task_queue=QUEUE)

    async def recover(self, order: str) -> None:
        """Wait for the saga and, if it was terminated, recover it as the janitor does."""
        with suppress(WorkflowFailureError):
            await settled(self._client, await self._client.get_workflow_handle_for(PlannedSaga.run, order).result())
        if await recover(self._client, order):
            await self._client.get_workflow_handle(f"{RECOVER}{order}").result()

    async def cancel(self, order: str) -> None:
        """Cancel the workflow."""
        await self._client.get_workflow_handle(order).cancel()

    async def terminate(self, order: str) -> None:
        """Terminate the workflow."""
        await self._client.get_workflow_handle(order).terminate()


@asynccontextmanager
async def open_desk(_folder: Path) -> AsyncGenerator[CountermandDesk]:
    """Run a worker."""
    client = await Client.connect(os.environ["TEMPORAL_HOST"], plugins=[CountermandPlugin(Toolset(call_step))])
    async with build_worker(client, task_queue=QUEUE):
        yield CountermandDesk(client)
