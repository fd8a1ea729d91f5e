"""A step that keeps its saga open until the test lets it continue or fail."""

import asyncio
import uuid
from dataclasses import dataclass, field
from datetime import timedelta

from countermand import Execution, Frozen, PlannedStep, StepContext, ToolRefused, Toolset, read_only


class Paused(Frozen):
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


@read_only(execution=Execution(timeout=timedelta(minutes=2)))
async def pause_saga(_call: StepContext, args: Paused) -> Paused:
    """Wait for the test."""
    pause = _PAUSES.get(args.name)
    if pause:
        pause.reached.set()
        await pause.ended.wait()
    if pause is None or pause.fails:
        raise ToolRefused("the test says no")
    return args


TOOLS = Toolset(pause_saga)
