"""A step's activity hands each attempt back to the caller, so the tool runs in its graph's own thread and context."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from pydantic import BaseModel

from countermand.agents.calls.caller import Caller, Job
from countermand.saga.execution.late_attempts import LateResult
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import StepContext
from countermand.tools.langchain.call_context import CallContext
from countermand.tools.langchain.saga_tool import Definition

CALLER_LEFT = "not run, because its caller stopped waiting"


class Handoff:
    """The attempts at one call; used on the engine's loop.

    Attributes:
        tool: The tool for the activity to run.
        detached: Whether the activity runs the tool's code itself.
        script_tools: The tools that the call may use, if it is a script.
        only_evidence: The activity's result, if neither a key nor a probe could find its effect again.
    """

    def __init__(
        self,
        definition: Definition,
        context: CallContext,
        caller: Caller,
        attempt: Callable[[StepContext], Job[BaseModel]],
    ) -> None:
        self.context, self._caller, self._attempt = context, caller, attempt
        self.detached = definition.on_worker or definition.tool.outbox
        self.tool = definition.tool if self.detached else replace(definition.tool, forward=self._forward)
        self.script_tools = [each.tool for each in definition.script_tools]
        self._attempts: list[Job[BaseModel]] = []
        self._closed = False
        self.only_evidence: LateResult | None = None

    def close(self) -> None:
        """Refuse every attempt that the caller has not begun."""
        self._closed = True
        for attempt in self._attempts:
            attempt.outcome.cancel()

    async def _forward(self, step: StepContext, _args: BaseModel) -> BaseModel:
        if self._closed:
            raise ToolRefused(CALLER_LEFT)
        attempt = self._attempt(step)
        self._attempts.append(attempt)
        self._caller.offer(attempt)
        outcome = asyncio.wrap_future(attempt.outcome)
        while not outcome.done():
            # Code that has begun can't be stopped from here, and a rollback needs its result.
            with suppress(asyncio.CancelledError):
                await asyncio.wait([outcome])
            attempt.outcome.cancel()
        if outcome.cancelled():
            raise ToolRefused(CALLER_LEFT)
        return outcome.result()
