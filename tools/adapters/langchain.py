"""``from_langchain``: runs a LangChain tool as a saga step, undone by another LangChain tool."""

import inspect
from collections.abc import Mapping
from typing import Literal

from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, StructuredTool, ToolException
from langchain_core.tools import Tool as SimpleTool
from langchain_core.tools.base import ArgsSchema
from pydantic import BaseModel
from typing_extensions import Unpack

from countermand.saga.model.tool import Tool
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.tools.adapters.external_tools import (
    Args,
    EffectName,
    ExternalResult,
    ExternalTool,
    ExternalToolError,
    Probe,
    ResultT,
    adapt,
)
from countermand.tools.options import Cost, Guarantees, ToolOptions


def from_langchain(
    tool: BaseTool,
    *,
    result: type[ResultT] = ExternalResult,
    effect: EffectName = "compensable",
    undo: BaseTool | None = None,
    probe: Probe[ResultT] | None = None,
    guarantees: Guarantees | None = None,
    cost: Cost[JsonObject] | Literal["free"] | None = None,
    **options: Unpack[ToolOptions],
) -> Tool[Args, ResultT]:
    """Declare a LangChain tool. A ``ToolException`` is an error result; any other exception means there is no result.

    Args:
        tool: The tool.
        result: The model of its result, whose fields the compensation may take; LangChain tools declare none.
        effect: ``read``, ``compensable`` or ``irreversible``.
        undo: The tool that undoes it.
        probe: ``async (call, args) -> Probed[result]``; looks the call up by ``call.step_key``.
        guarantees: By default, a tool with an argument ``idempotency_key`` is idempotent; no other can be.
        cost: Every effect needs one, or ``"free"``.
        options: See ``tool``.

    Raises:
        ToolDeclarationError: It could not be undone, or a schema is invalid; the message names the missing argument, or
            the place in the schema.

    Example::

        book = from_langchain(book_seat, undo=cancel_seat, cost="free")
    """
    return adapt(
        _external_tool(tool),
        _external_tool(undo) if undo else None,
        result,
        result_fields={name for name, field in result.model_fields.items() if field.is_required()},
        effect=effect,
        probe=probe,
        guarantees=guarantees,
        cost=cost,
        **options,
    )


def _schema(args: ArgsSchema) -> JsonObject:
    """The full schema: LangChain's own conversion inlines every ``$ref`` and truncates recursive models."""
    if isinstance(args, dict):
        return JSON_OBJECT.validate_python(args)
    return JSON_OBJECT.validate_python(args.model_json_schema() if issubclass(args, BaseModel) else args.schema())


def _runs_in_thread(tool: BaseTool) -> bool:
    """Whether the tool has only a synchronous implementation."""
    if isinstance(tool, StructuredTool | SimpleTool):
        return tool.coroutine is None
    return type(tool)._arun is BaseTool._arun  # noqa: SLF001  # pyright: ignore[reportPrivateUsage] - its extension point


def _external_tool(tool: BaseTool) -> ExternalTool:
    # LangChain returns a handled error like a result, which would count as a success.
    tool = tool.model_copy(update={"handle_tool_error": False, "handle_validation_error": False})

    async def call(args: JsonObject) -> JsonObject:
        try:
            result: object = await tool.ainvoke(args)
        except ToolException as error:
            raise ExternalToolError(str(error)) from error
        if isinstance(result, ToolMessage) and result.status == "error":
            raise ExternalToolError(result.text)
        if isinstance(result, BaseModel):
            return result.model_dump(mode="json")
        return JSON_OBJECT.validate_python(result if isinstance(result, Mapping) else {"result": result})

    function = getattr(tool, "coroutine", None) or getattr(tool, "func", None) or type(tool)
    return ExternalTool(
        origin=f"{inspect.getmodule(function)}.{getattr(function, '__qualname__', tool.name)}",
        name=tool.name,
        description=tool.description,
        schema=_schema(tool.tool_call_schema),
        call=call,
        in_thread=_runs_in_thread(tool),
    )
