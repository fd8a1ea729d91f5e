"""A step's activity hands each attempt back to the caller, so the tool runs in its graph's own thread and context."""

import asyncio
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field, replace

from pydantic import BaseModel

from countermand.saga.execution.late_attempts import LateResult
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import StepContext
from countermand.tools.langchain.call_context import CallContext
from countermand.tools.langchain.saga_tool import Definition

CALLER_LEFT = "not run, because its caller stopped waiting"


@dataclass(frozen=True)
class Attempt:
    """The permission to run a tool's code once. The caller takes it with ``outcome.set_running_or_notify_cancel``."""

    step: StepContext
    outcome: Future[BaseModel] = field(default_factory=Future[BaseModel])


class Handoff:
    """The attempts at one call; used on the engine's loop.

    Attributes:
        tool: The tool for the activity to run.
        only_evidence: The activity's result, if neither a key nor a probe could find its effect again.
    """

    def __init__(self, definition: Definition, context: CallContext) -> None:
        self.context = context
        detached = definition.on_worker or definition.tool.outbox
        self.tool = definition.tool if detached else replace(definition.tool, forward=self._forward)
        self._offers: asyncio.Queue[Attempt | None] = asyncio.Queue()
        self._attempts: list[Attempt] = []
        self._closed = False
        self.only_evidence: LateResult | None = None

    async def next(self) -> Attempt | None:
        """The next attempt, or None if there are no more."""
        return await self._offers.get()

    async def close(self) -> None:
        """Refuse every attempt that the caller has not begun."""
        self._closed = True
        self._offers.put_nowait(None)
        for attempt in self._attempts:
            attempt.outcome.cancel()

    async def _forward(self, step: StepContext, _args: BaseModel) -> BaseModel:
        if self._closed:
            raise ToolRefused(CALLER_LEFT)
        attempt = Attempt(step)
        self._attempts.append(attempt)
        self._offers.put_nowait(attempt)
        outcome = asyncio.wrap_future(attempt.outcome)
        while not outcome.done():
            # Code that has begun can't be stopped from here, and a rollback needs its result.
            with suppress(asyncio.CancelledError):
                await asyncio.wait([outcome])
            attempt.outcome.cancel()
        if outcome.cancelled():
            raise ToolRefused(CALLER_LEFT)
        return outcome.result()
