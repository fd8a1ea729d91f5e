"""The warehouse's tool, declared with the public decorators by an author who knows its dialect."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import Any

import httpx
from langchain_core.tools import StructuredTool

from countermand import Call, Matches, ProbeResult, compensable, restorable
from countermand.saga.model.toolset import Toolset
from countermand.tools import ProbeAnswer, call_tool
from tests.integration.simulation.answers.dialects import Dialect, Refused, order_in
from tests.integration.simulation.answers.provider import LINES, Reply, warehouse
from tests.integration.simulation.answers.scenario import Declaration, Tool
from tests.integration.simulation.shop.provider import Caller
from tests.integration.simulation.shop.tools import caller_of, confirm, running_caller


def tools_for(tool: Tool, declared: Declaration) -> Toolset:
    """The tools of a scenario. Raises ``ToolDeclarationError``."""
    options = _result_options(tool, declared) | _time_options(declared) | {"idempotent": declared.key}
    if declared.lookup == "restorable":
        declare = restorable(
            read=_read, write=partial(_write, tool.undo_answers), sets=_sets, locks="order:{args.item}", **options
        )
        return Toolset(declare(_place_order(tool)), confirm)

    if declared.lookup == "key":
        options |= {"probe": partial(_find_by_key, tool.answers, declared), "probe_by": "key"}
    if declared.lookup == "values":
        options["probe"] = partial(_find_by_values, tool.answers)
    if declared.undo_success:
        options["undo_success"] = lambda call: tool.undo_answers.says(call.undo_result, "cancelled", "not found")
    undo_by = "id" if declared.undo_by == "reference" else declared.undo_by
    declare = compensable(undo=partial(_cancel, tool.undo_answers, declared), undo_by=undo_by, **options)
    return Toolset(declare(_place_order(tool)), confirm)


def _result_options(tool: Tool, declared: Declaration) -> dict[str, Any]:
    says = tool.answers.says
    options: dict[str, Any] = {}
    if declared.success:
        options["success"] = lambda call: says(call.result, "placed")
    if declared.refusals == "raised":
        options["refusals"] = [Refused]
    if declared.refusals == "all":
        options["refusals"] = [Refused, lambda call: says(call.result, "refused")]
    if declared.partly_done:
        options["partly_done"] = lambda call: says(call.result, "part", "changed")
    return options


def _time_options(declared: Declaration) -> dict[str, Any]:
    options: dict[str, Any] = {}
    if declared.lands_within is not None:
        # Only the number 0 says that no request is on its way once the tool has ended.
        options["lands_within"] = declared.lands_within and timedelta(seconds=declared.lands_within)
    if declared.visible_within is not None:
        options["visible_within"] = timedelta(seconds=declared.visible_within)
    return options


# The call.


def _place_order(tool: Tool) -> Callable[..., Awaitable[object]] | StructuredTool:
    async def place_order(item: str, idempotency_key: str) -> object:
        """Order two lines of an item."""
        caller = running_caller()
        reply = await warehouse.get().place(caller, item, idempotency_key)
        if reply.meaning == "refused" and tool.raises_refusals:
            raise Refused("sold out")
        if reply.meaning == "timeout" and not tool.swallows_timeouts:
            raise httpx.ReadTimeout("timed out")
        return _answer(tool.answers, caller, reply)

    if tool.answers.is_mcp:
        return _mcp_tool(place_order, "item", "idempotency_key")
    place_order.__annotations__ = {"item": str, "idempotency_key": str, "return": tool.answers.annotation}
    return place_order


def _mcp_tool(function: Callable[..., Awaitable[object]], *arguments: str) -> StructuredTool:
    """A tool in the form that MCP adapters give it."""
    properties = {name: {"type": "string"} for name in arguments}
    return StructuredTool(
        name=function.__name__,
        description=function.__name__,
        args_schema={"type": "object", "properties": properties, "required": [*arguments]},
        coroutine=function,
        response_format="content_and_artifact",
    )


def _answer(dialect: Dialect, caller: Caller, reply: Reply) -> object:
    answer = dialect.answer(*reply)
    warehouse.get().note(caller, f"returns {answer!r}")
    return answer


# Lookups.


async def _find_by_key(dialect: Dialect, declared: Declaration, call: Call) -> object:
    found = await warehouse.get().look_up(caller_of(call.step), call.args["item"], key=call.key)
    if not found:
        return None
    value = dialect.value(*found[-1])
    if found[-1].meaning != "placed" and declared.says_incomplete:
        return ProbeResult(ProbeAnswer.INCOMPLETE, value if dialect.names_order else None)
    return True if dialect.shape == "none" else value


async def _find_by_values(dialect: Dialect, call: Call) -> Matches:
    found = await warehouse.get().look_up(caller_of(call.step), call.args["item"], key=None)
    return Matches({reply.order: dialect.value(*reply) for reply in found})


async def _read(call: Call) -> dict[str, str]:
    return await warehouse.get().read(call.args["item"])


async def _sets(call: Call) -> dict[str, str]:
    return {f"field {no}": call.args["item"] for no in LINES}


# Undos.


async def _cancel(dialect: Dialect, declared: Declaration, call: Call) -> object:
    caller = caller_of(call.step)
    match declared.undo_by:
        case "id":
            reply = await warehouse.get().cancel(caller, order_in(call.result))
        case "key" | "reference":
            reply = await warehouse.get().cancel_by_key(caller, call.key)
        case "values":
            reply = await warehouse.get().cancel_by_values(caller, call.args["item"])
    return await _undo_answer(dialect, caller, reply)


async def _write(dialect: Dialect, call: Call) -> object:
    caller = caller_of(call.step)
    return await _undo_answer(dialect, caller, await warehouse.get().write(caller, call.args["item"], call.value))


async def _undo_answer(dialect: Dialect, caller: Caller, reply: Reply) -> object:
    if dialect.shape == "none" and reply.meaning == "timeout":
        raise httpx.ReadTimeout("timed out")
    if dialect.shape == "none" and reply.meaning == "too late":
        raise Refused("it has shipped")

    async def cancel_order() -> object:
        return _answer(dialect, caller, reply)

    return await (call_tool(_mcp_tool(cancel_order)) if dialect.is_mcp else cancel_order())
