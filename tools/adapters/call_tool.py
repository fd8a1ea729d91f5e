"""``call_tool``: calls another LangChain tool, such as an MCP server's, from an undo, a probe or a read."""

from typing import Any

from langchain_core.tools import BaseTool, ToolException

from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.mcp_data import data_in
from countermand.tools.adapters.internals import parse
from countermand.tools.adapters.mcp_results import is_mcp_tool
from countermand.tools.adapters.saga_tool import SagaTool, content_of, error_in, run_detached


async def call_tool(tool: BaseTool, /, **arguments: object) -> Any:  # noqa: ANN401 - what the tool returns
    """Call a tool that is not declared, and raise its errors.

    The ``ainvoke`` of an MCP tool returns its server's error like a result, so a failed undo would count as done.

    Args:
        tool: The tool.
        arguments: Its arguments.

    Returns:
        An MCP tool's ``structuredContent``, if it has one. Otherwise its content, parsed if that is JSON, and as a
        list if it has several blocks; None if it has none.

    Raises:
        ToolException: The tool has reported an error.
        ToolDeclarationError: The arguments do not fit the tool.

    Example::

        def declare(book, release):
            return compensable(
                success=lambda call: call.result["booked"],
                undo=lambda call: call_tool(release, seat=call.args["seat"]),
                undo_success=lambda call: call.undo_result["released"],
            )(book)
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
    if is_mcp_tool(tool):
        return data_in(result)
    content = content_of(result) if tool.response_format == "content_and_artifact" else result
    return data_in((content, None)) if isinstance(content, str) else content
