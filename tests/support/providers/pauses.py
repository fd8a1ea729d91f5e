"""A step that keeps its saga open until the test lets it continue or fail."""

import asyncio
import uuid
from dataclasses import dataclass, field
from datetime import timedelta

from temporalio.client import WorkflowHandle

from countermand import FrozenModel, SagaReport, ToolRefused, read_only
from tests.support.plans import PlannedSaga, PlannedStep
from tests.support.sagas.env import SagaEnv

Handle = WorkflowHandle[PlannedSaga, SagaReport]


class Paused(FrozenModel):
    name: str


@dataclass
class Pause:
    reached: asyncio.Event = field(default_factory=asyncio.Event)
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    fails: bool = False

    @property
    def step(self) -> PlannedStep:
        name = uuid.uuid4().hex
        _PAUSES[name] = self
        return PlannedStep(tool="pause_saga", args={"name": name})

    def end(self, *, fails: bool = False) -> None:
        self.fails = fails
        self.ended.set()


_PAUSES: dict[str, Pause] = {}

REFUSED = PlannedStep(tool="pause_saga", args={"name": ""})
"""A step that fails at once."""


@read_only(timeout=timedelta(minutes=2)).on_worker
async def pause_saga(name: str) -> Paused:
    """Wait for the test."""
    pause = _PAUSES.get(name)
    if pause:
        pause.reached.set()
        await pause.ended.wait()
    if pause is None or pause.fails:
        raise ToolRefused("the test says no")
    return Paused(name=name)


async def paused_after(env: SagaEnv, first: PlannedStep, *later: PlannedStep) -> tuple[Handle, Pause]:
    pause = Pause()
    saga = await env.start_plan(first, pause.step, *later)
    await pause.reached.wait()
    return saga, pause
