"""``countermand cache``: an MCP server for sessions, facts and feeds."""

import os
from contextlib import AsyncExitStack
from typing import Annotated

from cyclopts import App, Parameter

from countermand.cache.connection import Connection, ConnectionOptions
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.cache.mcp_server import create_server
from countermand.cli.options.listening import listen_on
from countermand.cli.options.mcp_http import (
    LOOPBACK,
    TOKEN_VARIABLE,
    Host,
    Port,
    TokenVariable,
    Transport,
    mcp_door,
    serve_mcp,
)
from countermand.cli.options.users import UsersFile
from countermand.cli.terminal.console import USAGE, CommandError
from countermand.cli.terminal.signals import on_signals
from countermand.payloads.encryption import load_cipher
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.model.types import Principal
from countermand.servers.access.mcp import McpRules, http_config
from countermand.servers.access.users import Permission
from countermand.servers.sessions import TOOL_RULES, TemporalSessions
from countermand.settings import Settings

PORT = 8710

_REDIS_OPTIONS = ConnectionOptions(budget=1)
"""The default is for agents, which must not wait for Redis. Clients of this server can, and miss no events then."""

cache = App(name="cache")


@cache.command
async def serve(
    *,
    transport: Transport = "stdio",
    host: Host = LOOPBACK,
    port: Port = PORT,
    token_env: TokenVariable = TOKEN_VARIABLE,
    users: UsersFile = None,
    tenant: Annotated[str | None, Parameter(help="Serve only this tenant. Default: each user's own.")] = None,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the server's URL as JSON.")] = False,
) -> int:
    """Serve sessions, facts and feeds to MCP clients.

    Example: countermand cache serve --transport http
    """
    if transport == "stdio" and (host, port) != (LOOPBACK, PORT):
        raise CommandError("--host and --port require --transport http", USAGE)
    settings = Settings()
    local = Principal(tenant=tenant or "default")
    door = mcp_door(settings, users, token_env, local) if transport == "http" else None
    cipher = load_cipher(settings.state_folder)
    async with AsyncExitStack() as stack:
        endpoints = await stack.enter_async_context(use_servers(settings))
        redis = await stack.enter_async_context(Connection(endpoints.redis_url, _REDIS_OPTIONS, cipher=cipher))
        sessions = TemporalSessions(await connect(endpoints, settings=settings), tenant=local.tenant)
        server = create_server(sessions, ContextCache(redis), Feed(redis))
        if door is None:
            # The server's thread blocks on standard input, and there is nothing to clean up.
            on_signals(lambda _number, _frame: os._exit(0))
            await server.run_stdio_async(show_banner=False)
            return 0
        config = http_config(server, door, McpRules(Permission.INSPECT, TOOL_RULES, tenant))
        await serve_mcp(config, listen_on(host, port), host, as_json=json_output)
    return 0
