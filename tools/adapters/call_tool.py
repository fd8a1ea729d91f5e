"""``call_tool``: calls another LangChain tool, such as an MCP server's, from an undo, a probe or a read."""

import json
from contextlib import suppress
from typing import Any, cast

from langchain_core.tools import BaseTool, ToolException
from pydantic import JsonValue

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.types import UndoResult
from countermand.tools.adapters.internals import parse
from countermand.tools.adapters.saga_tool import SagaTool, content_of, error_in, run_detached
from countermand.tools.results import failure_in


async def call_tool(tool: BaseTool, /, **arguments: object) -> Any:  # noqa: ANN401 - what the tool returns
    """Call a tool that is not declared, and raise its errors.

    The ``ainvoke`` of an MCP tool returns its server's error like a result, so a failed undo would count as done.

    Args:
        tool: The tool.
        arguments: Its arguments.

    Returns:
        Its content, parsed if that is JSON; None if it has none.

    Raises:
        ToolException: The tool has reported an error.
        ToolDeclarationError: The arguments do not fit the tool.

    Example::

        def declare(book, release):
            return compensable(undo=lambda call: call_tool(release, seat=call.args["seat"]))(book)
    """
    if isinstance(tool, SagaTool):
        raise ToolDeclarationError(f"tool {tool.name!r} is declared: call it directly, without call_tool")
    try:
        parsed = parse(tool, arguments)
    except ValueError as error:
        raise ToolDeclarationError(f"the arguments do not fit {tool.name!r}: {as_one_line(error)}") from error

    result = await run_detached(tool, parsed)
    if (message := error_in(result)) is not None:
        raise ToolException(message)
    # The tools of an MCP adapter have this format.
    content = _undo_outcome_in(result) if tool.response_format == "content_and_artifact" else result
    if isinstance(content, str):
        with suppress(ValueError):
            return json.loads(content)
    return None if content == [] else content


def _undo_outcome_in(result: object) -> object:
    """Extract an undo's outcome from its content and artifact, where MCP adapters put the structured result."""
    artifact = cast("tuple[object, JsonValue]", result)[-1] if type(result) is tuple else None
    structured = artifact.get("structured_content") if isinstance(artifact, dict) else None
    if failure_in(structured, {}):
        # The caller recognizes the failure in the same way, and the content may not show it.
        return structured

    # Either response says that there was nothing to undo. With more fields, it may be an object that a read returns.
    match structured:
        case {"result": False, **others} if not others:
            return False
        case {"effective": False, **others} if not others:
            return UndoResult(effective=False)
        case _:
            return content_of(cast("object", result))
