# ruff: noqa: SLF001 - ``_run``, ``_arun`` and ``_to_args_and_kwargs`` are the extension points of ``BaseTool``
# pyright: reportPrivateUsage=false
"""Calls the code of a LangChain tool, below its error handling, which would return an error like a result."""

import inspect
from collections.abc import Mapping
from typing import Any, cast

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.tools import Tool as SimpleTool
from langgraph.types import Command
from pydantic_core import to_json

from countermand.saga.model.errors import ToolDeclarationError, ToolUnavailable
from countermand.tools.functions import Function, call_function, hints_of


def is_async(tool: BaseTool) -> bool:
    """Whether a tool has an asynchronous implementation."""
    if isinstance(tool, StructuredTool | SimpleTool):
        return tool.coroutine is not None
    return type(tool)._arun is not BaseTool._arun


def code_of(tool: BaseTool) -> Function:
    """The function that the tool's author wrote."""
    return getattr(tool, "func", None) or getattr(tool, "coroutine", None) or tool._run


def parse(tool: BaseTool, given: str | Mapping[str, object], call_id: str | None = None) -> dict[str, Any]:
    """A call's validated arguments by name, with the injected ones. Raises ``pydantic.ValidationError``."""
    if isinstance(tool, SimpleTool) and not isinstance(given, str) and len(given) == 1:
        # It takes its single input under any name.
        given = dict(zip(tool.args, given.values(), strict=False))
    positional, named = tool._to_args_and_kwargs(given if isinstance(given, str) else dict(given), call_id)
    return {**dict(zip(tool.args if positional else (), positional, strict=False)), **named}


def start(
    tool: BaseTool,
    arguments: Mapping[str, object],
    config: RunnableConfig,
    run_manager: object = None,
    *,
    asynchronous: bool,
) -> object:
    """Run the tool's code with parsed arguments; returns its result, or a coroutine."""
    method = tool._arun if asynchronous else tool._run
    extras: dict[str, object] = {name: config for name, hint in hints_of(method).items() if hint is RunnableConfig}
    if "run_manager" in inspect.signature(method).parameters:
        extras["run_manager"] = run_manager
    return method(*arguments.values(), **extras) if isinstance(tool, SimpleTool) else method(**arguments, **extras)


async def run_detached(tool: BaseTool, arguments: Mapping[str, object]) -> object:
    """Run the tool's code outside of a graph."""
    if is_async(tool):
        return await cast("Any", start(tool, arguments, ensure_config(), asynchronous=True))
    return await call_function(start, tool, arguments, ensure_config(), asynchronous=False)


def message_in(result: object) -> ToolMessage | None:
    """The message for the model, if a tool has written it itself."""
    match result:
        case (ToolMessage() as message) | Command(update={"messages": [*_, ToolMessage() as message]}):
            return message
        case _:
            return None


def error_in(result: object) -> str | None:
    """The text of the error that a tool returned as a message, instead of raising it."""
    message = message_in(result)
    return message.text if message and message.status == "error" else None


def content_of(result: object) -> object:
    """The part of a result that a model reads: without its artifact, its message or its text block around it."""
    if message := message_in(result):
        return message.text
    content: object = cast("Any", result)[0] if type(result) is tuple and result else cast("Any", result)
    match cast("Any", content)[:1] if type(content) is list else None:
        case [{"type": "text", "text": str(text)}]:
            return text
        case _:
            return cast("Any", content)


def text_of(result: object) -> str:
    """A result as a model reads it."""
    content = content_of(result)
    return content if isinstance(content, str) else to_json(content, fallback=str, bytes_mode="base64").decode()


def as_function(tool: BaseTool) -> Function:
    """A tool as an undo: a function whose parameters are the tool's, including those that only a graph can fill."""
    tool = getattr(tool, "wrapped", tool)
    if isinstance(tool, StructuredTool) and not (tool.func or tool.coroutine):
        raise ToolDeclarationError(f"tool {tool.name!r} runs only as a step, so it can't be an undo: pass a function")

    async def call(**arguments: object) -> object:
        result = await run_detached(tool, parse(tool, arguments))
        if (error := error_in(result)) is not None:
            raise ToolUnavailable(error)
        return result

    signature = inspect.signature(code_of(tool))
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values()):
        schema = tool.args_schema if isinstance(tool.args_schema, dict) else tool.get_input_jsonschema()
        defaults = {name: signature.empty if name in schema.get("required", ()) else None for name in tool.args}
        signature = inspect.Signature(
            [
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
                for name, default in defaults.items()
            ]
        )
    call.__name__, call.__doc__ = tool.name, tool.description
    vars(call).update(__signature__=signature, __wrapped__=code_of(tool))
    return call
