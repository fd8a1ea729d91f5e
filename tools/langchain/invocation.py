# ruff: noqa: SLF001 - ``_run``, ``_arun`` and ``_to_args_and_kwargs`` are the extension points of ``BaseTool``
# pyright: reportPrivateUsage=false
"""Calls the code of a LangChain tool, below its error handling, which would return an error like a result."""

import inspect
import keyword
from collections.abc import Collection, Mapping
from typing import Any, cast

from langchain_core.messages import ToolMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langchain_core.tools import BaseTool, StructuredTool
from langchain_core.tools import Tool as SimpleTool
from langgraph.types import Command
from pydantic import JsonValue
from pydantic_core import to_json

from countermand.saga.model.errors import ToolDeclarationError, ToolUnavailable
from countermand.saga.model.idempotency_keys import KEY, ORIGINAL_KEY, is_key, is_original_key
from countermand.saga.model.types import Undone
from countermand.tools.functions import Function, call_function, hints_of
from countermand.tools.results import failure_in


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
        case tuple([ToolMessage() as message, None]):
            # From an interceptor of ``langchain-mcp-adapters``.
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

    signature, names = inspect.signature(code_of(tool)), dict[str, str]()
    required: Collection[str] = ()
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in signature.parameters.values()):
        schema = tool.args_schema if isinstance(tool.args_schema, dict) else tool.get_input_jsonschema()
        names = {_parameter_for(tool, name): name for name in (tool.args if "properties" in schema else ())}
        required = schema.get("required", ())
        defaults = {parameter: signature.empty if name in required else None for parameter, name in names.items()}
        signature = inspect.Signature(
            [
                inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
                for name, default in defaults.items()
            ]
        )
    # None stands for an argument that the call has left out, unless the tool can take it.
    not_nullable = {name for name in names.values() if name not in required and not _is_nullable(tool.args[name])}

    async def call(**arguments: object) -> object:
        named = {names.get(parameter, parameter): value for parameter, value in arguments.items()}
        given = {name: value for name, value in named.items() if value is not None or name not in not_nullable}
        result = await run_detached(tool, parse(tool, given))
        if (error := error_in(result)) is not None:
            raise ToolUnavailable(error)
        return _answer_in(result) if tool.response_format == "content_and_artifact" else result

    call.__name__, call.__doc__ = tool.name, tool.description
    vars(call).update(__signature__=signature, __wrapped__=code_of(tool))
    return call


def _parameter_for(tool: BaseTool, name: str) -> str:
    """The parameter that asks for an argument of an undo's schema."""
    if is_key(name) or is_original_key(name):
        return KEY if is_key(name) else ORIGINAL_KEY
    if not name.isidentifier():
        raise ToolDeclarationError(f"tool {tool.name!r} can't be an undo, as it takes {name!r}: call it in a function")
    return f"_{name}" if keyword.iskeyword(name) else name


def _is_nullable(field: JsonValue) -> bool:
    match field:
        case {"type": "null"}:
            return True
        case {"type": [*types]}:
            return "null" in types
        case {"anyOf": [*branches]} | {"oneOf": [*branches]}:
            return any(map(_is_nullable, branches))
        case _:
            return False


def _answer_in(result: object) -> object:
    """What an undo says in its content and artifact. MCP adapters put the structured result in the artifact."""
    artifact = cast("tuple[object, JsonValue]", result)[-1] if type(result) is tuple else None
    structured = artifact.get("structured_content") if isinstance(artifact, dict) else None
    if failure_in(structured, {}):
        return structured
    match structured:
        case {"result": False}:
            return False
        case {"effective": False}:
            return Undone(effective=False)
        case _:
            return content_of(cast("object", result))
