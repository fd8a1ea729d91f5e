"""``from_mcp``: runs a tool of an MCP server as a saga step, undone by another tool of the same server."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from pydantic import TypeAdapter
from typing_extensions import Unpack

from countermand._extras import ExtraMissing, needs_extra
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.types import JSON_OBJECT, JsonObject
from countermand.tools.adapters import json_schema as schemas
from countermand.tools.adapters.external_tools import (
    Args,
    EffectName,
    ExternalResult,
    ExternalTool,
    ExternalToolError,
    Probe,
    adapt,
)
from countermand.tools.langchain.declaring import declare_typed
from countermand.tools.langchain.saga_tool import SagaTool
from countermand.tools.options import Cost, Execution, Guarantees, ToolOptions

if TYPE_CHECKING:
    from fastmcp import Client
    from fastmcp.client.transports import ClientTransport
    from mcp.types import Tool as McpTool

_NAMES = TypeAdapter(list[str])
_LIST_TIMEOUT = timedelta(seconds=20)
"""Timeout for listing the server's tools; includes the time to start it."""


def from_mcp(
    server: str,
    name: str,
    *,
    effect: EffectName = "compensable",
    undo: str | None = None,
    probe: Probe[ExternalResult] | None = None,
    errors: Literal["unknown", "refused"] = "unknown",
    guarantees: Guarantees | None = None,
    cost: Cost | Literal["free"] | None = None,
    **options: Unpack[ToolOptions],
) -> "SagaTool[Args, ExternalResult]":
    """Declare a tool of an MCP server. Connects to the server immediately to read the schemas of its tools.

    It needs the extra ``mcp``. Tools that ``langchain-mcp-adapters`` has loaded don't: decorate them like any other.

    Args:
        server: The server's URL, or the path of its program, as ``fastmcp.Client`` accepts it.
        name: The tool's name, on the server and in Countermand.
        effect: ``read``, ``compensable`` or ``irreversible``.
        undo: The name of the server's tool that undoes it.
        probe: ``async (call, args) -> Probed[ExternalResult]``; looks the call up by ``call.step_key``.
        errors: ``refused`` if the tool returns an error only for a call that has no effect, now or later.
        guarantees: By default, a tool with an argument ``idempotency_key`` is idempotent; no other can be.
        cost: A price from the arguments as a dictionary, or ``"free"``.
        options: See ``ToolOptions``.

    Returns:
        The declared tool, for a graph or a ``Toolset``.

    Raises:
        ToolDeclarationError: The server does not respond or has no such tool, the tool could not be undone, or a schema
            is invalid; the message names the missing argument, or the place in the schema.

    Example::

        reserve = from_mcp("https://shop.example.com/mcp", "reserve", undo="release", cost="free")
    """
    listed = _list_tools(server)
    for required in filter(None, (name, undo)):
        if required not in listed:
            raise ToolDeclarationError(f"the MCP server {server} has no tool {required!r}; it has {', '.join(listed)}")
    client, timeout = _client(server), options.get("execution", Execution()).timeout
    results = JSON_OBJECT.validate_python(listed[name].output_schema or {})
    whose = f"tool {name!r} of {server}, results"
    schemas.compile_validator(results, whose)
    schemas.check_python_patterns(results, whose)
    tool = adapt(
        _external_tool(server, client, listed[name], timeout),
        _external_tool(server, client, listed[undo], timeout) if undo else None,
        ExternalResult,
        result_fields=set(_NAMES.validate_python(results.get("required", []))),
        effect=effect,
        probe=probe,
        errors=errors,
        guarantees=guarantees,
        cost=cost,
        **options,
    )
    return declare_typed(tool)


def _client(server: str) -> "Client[ClientTransport]":
    """A client for a server's URL, or for the path of its program."""
    with needs_extra("mcp", "from_mcp"):
        from fastmcp import Client  # noqa: PLC0415
        from fastmcp.client.transports import ClientTransport, infer_transport  # noqa: PLC0415

    return Client[ClientTransport](infer_transport(server if "://" in server else Path(server)))


@cache
def _list_tools(server: str) -> "dict[str, McpTool]":
    """The server's tools by name. Cached, because a pack declares many tools of a server that takes long to start."""

    async def ask() -> "list[McpTool]":
        async with asyncio.timeout(_LIST_TIMEOUT.total_seconds()), _client(server) as client:
            return await client.list_tools()

    # Tools are declared at import time, possibly inside a running event loop.
    with ThreadPoolExecutor(max_workers=1) as thread:
        try:
            return {tool.name: tool for tool in thread.submit(asyncio.run, ask()).result()}
        except ExtraMissing:
            raise
        except Exception as error:
            # A transport can raise anything; without the schemas the tool cannot be checked.
            raise ToolDeclarationError(f"could not list the tools of the MCP server {server}: {error}") from error


def _external_tool(server: str, client: "Client[ClientTransport]", tool: "McpTool", timeout: timedelta) -> ExternalTool:
    async def call(args: JsonObject) -> JsonObject:
        async with client:
            result = await client.call_tool(tool.name, args, timeout=timeout, raise_on_error=False)
        text = "\n".join(block.text for block in result.content if block.type == "text")
        if result.is_error:
            raise ExternalToolError(text or f"an error without a message: {result.structured_content or 'no details'}")
        return {"result": text} if result.structured_content is None else result.structured_content

    return ExternalTool(
        origin=server,
        name=tool.name,
        description=tool.description or tool.name,
        schema=JSON_OBJECT.validate_python(tool.input_schema),
        call=call,
    )
