"""``countermand cache``: an MCP server for sessions, facts and feeds."""

import os
from contextlib import AsyncExitStack
from typing import Annotated, Literal

from cyclopts import App, Parameter

from countermand.cache.connection import Connection, ConnectionOptions
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.cache.mcp_server import LOOPBACK, create_server
from countermand.cli.console import USAGE, CommandError
from countermand.cli.listening import listen_on
from countermand.cli.mcp_http import serve_mcp
from countermand.cli.signals import on_signals
from countermand.payloads.encryption import load_cipher
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.servers.sessions import TemporalSessions
from countermand.settings import Settings

TOKEN_VARIABLE = "COUNTERMAND_TOKEN"  # noqa: S105 - the variable's name, not the token

PORT = 8710

PATIENT = ConnectionOptions(budget=1)
"""The default is for agents, which must not wait for Redis. Clients of this server can, and miss no events then."""

cache = App(name="cache")


@cache.command
async def serve(
    *,
    transport: Annotated[Literal["stdio", "http"], Parameter(help="The MCP transport.")] = "stdio",
    host: Annotated[str, Parameter(help="Address to listen on; http only.")] = LOOPBACK,
    port: Annotated[int, Parameter(help="Port to listen on, 0 for a free one; http only.")] = PORT,
    token_env: Annotated[str, Parameter(help="Variable with the bearer token; http only.")] = TOKEN_VARIABLE,
    tenant: Annotated[str, Parameter(help="The tenant whose sessions are served.")] = "default",
    json_output: Annotated[bool, Parameter(name="--json", help="Print the server's URL as JSON.")] = False,
) -> int:
    """Serve sessions, facts and feeds to MCP clients.

    Example: countermand cache serve --transport http
    """
    token = os.environ.get(token_env)
    if transport == "http" and not token:
        raise CommandError(f"--transport http requires a token: set {token_env} to a long random string", USAGE)
    if transport == "stdio" and (host, port) != (LOOPBACK, PORT):
        raise CommandError("--host and --port require --transport http", USAGE)
    settings = Settings()
    cipher = load_cipher(settings.state_folder)
    async with AsyncExitStack() as stack:
        endpoints = await stack.enter_async_context(use_servers(settings))
        redis = await stack.enter_async_context(Connection(endpoints.redis_url, PATIENT, cipher=cipher))
        sessions = TemporalSessions(await connect(endpoints), tenant=tenant)
        server = create_server(sessions, ContextCache(redis, tenant=tenant), Feed(redis, tenant=tenant), token)
        if transport == "stdio":
            # The server's thread blocks on standard input, and there is nothing to clean up.
            on_signals(lambda _number, _frame: os._exit(0))
            await server.run_stdio_async(show_banner=False)
            return 0
        listener = listen_on(host, port)
        await serve_mcp(server, listener, host, token_env=token_env, as_json=json_output)
    return 0
