"""Serves the versions of MCP that have sessions, to which transactions belong: those before 2026-07-28.

Newer clients fall back to them by themselves, because the gateway names only these versions when it is asked.
"""

from collections.abc import Awaitable, Callable

import mcp_types
from fastmcp import FastMCP
from fastmcp.server.middleware import CallNext, Middleware, MiddlewareContext
from mcp.server.runner import serve_loop
from mcp.server.stdio import stdio_server
from mcp_types.version import HANDSHAKE_PROTOCOL_VERSIONS
from typing_extensions import override

Discovery = mcp_types.DiscoverResult | dict[str, object]


class WithSessions(Middleware):
    """Names the versions with sessions to clients that ask for the newest version."""

    @override
    async def on_discover(
        self,
        context: MiddlewareContext[mcp_types.DiscoverRequest],
        call_next: CallNext[mcp_types.DiscoverRequest, Discovery],
    ) -> Discovery:
        result, versions = await call_next(context), list(HANDSHAKE_PROTOCOL_VERSIONS)
        if isinstance(result, mcp_types.DiscoverResult):
            return result.model_copy(update={"supported_versions": versions})
        return {**result, "supportedVersions": versions}


class WithInstructions(Middleware):
    """Appends the instructions of the servers behind the gateway to its own."""

    def __init__(self, instructions: Callable[[], Awaitable[str]]) -> None:
        self._instructions = instructions

    @override
    async def on_initialize(
        self,
        context: MiddlewareContext[mcp_types.InitializeRequest],
        call_next: CallNext[mcp_types.InitializeRequest, mcp_types.InitializeResult | None],
    ) -> mcp_types.InitializeResult | None:
        theirs, result = await self._instructions(), await call_next(context)
        return result and result.model_copy(update={"instructions": f"{result.instructions}{theirs}"})


async def serve_stdio(server: FastMCP) -> None:
    """Serve one client over stdio until it closes its end.

    FastMCP's own method would let the client's first request choose a version without sessions.
    """
    mcp = server._mcp_server  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
    lifespan = server._lifespan_manager()  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
    async with lifespan, stdio_server() as (read, write), mcp.lifespan(mcp) as state:
        await serve_loop(mcp, read, write, lifespan_state=state, init_options=mcp.create_initialization_options())
