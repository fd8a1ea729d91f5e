"""Asks a tool whether a call's effect may still be undone: the option ``undoable``.

An order advances by itself, so "has it changed?" is the wrong question. Only its tool knows that a packed order can be
cancelled, and that a shipped one can't. ``check_undoable`` asks, in the worker, at three moments::

    in a revocation's preview       a no leaves the saga committed
    before a saga's first undo      a no leaves it whole, and an operator decides
    at the step's own undo          a no stops the rollback there
"""

import asyncio
from contextlib import suppress

from pydantic import BaseModel

from countermand.saga.execution.results import recorded_result
from countermand.saga.execution.undo_verification import Seen, as_forward_call, definite_probe, finds_effect
from countermand.saga.model.conflicts import NOT_UNDOABLE
from countermand.saga.model.errors import ToolRefused, UndoConflict
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject, ProbeAnswer, StepContext


async def check_undoable(tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None) -> None:
    """Return if the tool has no objection to a call's undo. Any other error than this one means "ask again".

    Raises:
        UndoConflict: The effect can no longer be undone, or the tool will never be able to say.
    """
    try:
        is_undoable = await _is_undoable(tool, call, args, result)
    except ToolRefused as error:
        raise UndoConflict(f"it is not known whether it can still be undone: {error}", NOT_UNDOABLE) from error
    if not is_undoable:
        raise UndoConflict("it can no longer be undone", NOT_UNDOABLE)


async def check_undoable_again(tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None) -> None:
    """Like ``check_undoable``, after an attempt at the undo whose own work the tool may take for an obstacle.

    Say the order was cancelled, and the response was lost. "The order is new" is false now, but its effect is gone.
    """
    try:
        await check_undoable(tool, call, args, result)
    except Exception:
        # The second probe rules out that the effect was only not visible yet. Without time for it, the error stands.
        if tool.visible_within > tool.undo_timeout / 2:
            raise
        for pause in (0, tool.visible_within.total_seconds()):
            await asyncio.sleep(pause)
            if await finds_effect(tool, call, args, only_own=True) is not Seen.ABSENT:
                raise


async def _is_undoable(tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None) -> bool:
    """Ask about an effect that a result or the probe shows. There is nothing to ask about any other call."""
    if tool.undoable is None:
        return True
    # The object of an update exists whether or not the call has landed.
    if result is not None or tool.is_restorable:
        recorded = None if result is None else recorded_result(tool, result)
        return await tool.undoable(as_forward_call(call), args, recorded)
    if tool.probe is not None:
        with suppress(StillPending):
            probed = await definite_probe(tool, call, args)
            if probed.answer is not ProbeAnswer.NOT_LANDED:
                return await tool.undoable(as_forward_call(call), args, probed.result)
    return True
