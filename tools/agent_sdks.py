"""Tools for agents of other SDKs that run in Temporal workflows: each call is a step of the transaction around the run.

The calls run in the workflow itself, so that the saga's executor schedules their activities, and not in an activity of
the SDK's plugin.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Literal, overload

from pydantic import ValidationError

from countermand.saga.model.errors import PolicyRefused, ToolDeclarationError, ToolRefused, ToolUnavailable
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.calls import Caller
from countermand.saga.transaction import Saga, current_guard

if TYPE_CHECKING:
    import pydantic_ai

    from countermand.tools.langchain.saga_tool import SagaTool


# The package of the OpenAI Agents SDK is called "agents", like a folder of this project, so type checkers can't find it
# from here: its tool is Any.
@overload
def tool_for(sdk: Literal["openai-agents"], tool: AnyTool) -> Any: ...  # noqa: ANN401
@overload
def tool_for(sdk: Literal["pydantic-ai"], tool: AnyTool) -> "pydantic_ai.Tool[Any]": ...
@overload
def tool_for(sdk: Literal["langchain"], tool: AnyTool) -> "SagaTool": ...
def tool_for(sdk: Literal["openai-agents", "pydantic-ai", "langchain"], tool: AnyTool) -> Any:
    """A tool as an agent of another SDK accepts it.

    Run the agent inside ``async with transaction()``, whose policy applies to each call. The model reads why a call
    was refused, and can choose differently; if a call fails, the run ends and everything is undone.

    Args:
        sdk: The SDK: ``openai-agents`` or ``pydantic-ai``, with its plugin for Temporal; or ``langchain``, for a graph
            in your own process, under ``Countermand``.
        tool: The tool.

    Returns:
        An instance of that SDK's tool class.

    Raises:
        ToolDeclarationError: The SDK is unknown.

    Example::

        agent = pydantic_ai.Agent("openai:gpt-5", tools=[tool_for("pydantic-ai", book_seat)])
    """
    if sdk == "langchain":
        from countermand.tools.langchain.declaring import from_declaration  # noqa: PLC0415 - it loads LangChain

        return from_declaration(tool)
    schema: JsonObject = tool.args.model_json_schema()
    if sdk == "openai-agents":
        sdk_tool: Any = import_module("agents").FunctionTool

        async def invoke(_context: object, arguments: str) -> str:
            return await _run(tool, arguments)

        return sdk_tool(
            name=tool.name,
            description=tool.description,
            params_json_schema=schema,
            on_invoke_tool=invoke,
            strict_json_schema=False,
        )
    if sdk == "pydantic-ai":
        from pydantic_ai import Tool  # noqa: PLC0415 - an optional dependency

        async def call(**arguments: object) -> str:
            return await _run(tool, JSON_OBJECT.dump_json(JSON_OBJECT.validate_python(arguments)))

        made: Tool[Any] = Tool.from_schema(call, tool.name, tool.description, schema)
        made.durable = False
        return made
    raise ToolDeclarationError(f"unknown SDK {sdk!r}: use 'langchain', 'openai-agents' or 'pydantic-ai'")


async def _run(tool: AnyTool, arguments: str | bytes) -> str:
    """Run a call as a step. Raises ``SagaFailed`` if the saga can only be rolled back now."""
    guard = current_guard()
    try:
        try:
            args = JSON_OBJECT.validate_json(arguments)
        except ValidationError as error:
            with guard.recording_refusal(tool, str(arguments), Caller()):
                raise PolicyRefused("json", f"the arguments are not a JSON object: {as_one_line(error)}") from error
        result = await Saga(guard).run(tool, args)
    except PolicyRefused as error:
        return str(error)
    except (ToolRefused, ToolUnavailable) as error:
        return f"failed, without effect: {error}"
    return result.model_dump_json()
