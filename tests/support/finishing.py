"""Calls a tool's functions without a saga, and polls while they are pending."""

import asyncio
from collections.abc import Awaitable, Callable

from pydantic import BaseModel

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import EffectKind, StepContext
from countermand.testing.servers import DEADLINE

_PAUSE = 0.25


async def finish_call[ArgsT: BaseModel, ResultT: BaseModel](
    tool: ToolSpec[ArgsT, ResultT], call: StepContext, args: ArgsT
) -> ResultT:
    """Make a call, and return its result once it has one. Raises ``ToolError``."""

    async def check(reference: str | None) -> ResultT | None:
        context = call.model_copy(update={"reference": reference})
        if reference is None or tool.effect is EffectKind.READ:
            return await tool.forward(context, args)
        if tool.probe is None:
            raise ToolUnavailable("it is pending, and without a probe only a saga can learn its result")
        if (probed := await tool.probe(context, args)).failure:
            raise ToolRefused(probed.failure)
        return probed.result

    return await poll(check)


async def poll[T](check: Callable[[str | None], Awaitable[T | None]]) -> T:
    """Call a function, with the reference of its last ``Pending``, until it returns a value."""
    reference = None
    for _ in range(int(DEADLINE / _PAUSE)):
        try:
            if (value := await check(reference)) is not None:
                return value
        except StillPending as accepted:
            reference = accepted.pending.reference
        await asyncio.sleep(_PAUSE)
    raise ToolUnavailable(f"{reference} is still pending after {DEADLINE:g} s")
