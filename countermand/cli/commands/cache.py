"""``countermand cache``: an MCP server for sessions, facts and feeds."""

import os
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import App, Parameter

from countermand.cache.connection import ConnectionOptions
from countermand.cache.context import ContextCache
from countermand.cache.mcp_server import create_server
from countermand.cache.session_feed import SessionFeed
from countermand.cli.options.conversations import open_connections
from countermand.cli.options.http_server import UsersFile, listen_on, load_access_control, serve_http, url_of
from countermand.cli.terminal.console import USAGE, CommandError, print_json, stderr
from countermand.cli.terminal.signals import on_signals
from countermand.servers.access.control import AccessControl
from countermand.servers.access.mcp import http_config
from countermand.servers.access.users import AuthenticatedUser, UserRole
from countermand.servers.mcp_sessions import TOOL_RULES, TemporalSessionReader
from countermand.settings import Settings

LOOPBACK = "127.0.0.1"
PORT = 8710
_TOKEN_VARIABLE = "COUNTERMAND_TOKEN"  # noqa: S105 - the variable's name, not the token

_REDIS_OPTIONS = ConnectionOptions(budget=1)
"""A longer timeout than the default, which is for agents. This server's clients would rather wait than miss events."""

cache = App(name="cache")


@cache.command
async def serve(
    *,
    transport: Annotated[Literal["stdio", "http"], Parameter(help="The MCP transport.")] = "stdio",
    host: Annotated[str, Parameter(help="Address to listen on; http only.")] = LOOPBACK,
    port: Annotated[int, Parameter(help="Port to listen on, 0 for a free one; http only.")] = PORT,
    token_env: Annotated[str, Parameter(help="Variable with the bearer token; http only.")] = _TOKEN_VARIABLE,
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
    # The tenant of a client that does not sign in as a user: one over stdio, or one with the token in ``token_env``.
    own_tenant = tenant or "default"
    access = _access_control(settings, users, token_env, own_tenant) if transport == "http" else None

    async with AsyncExitStack() as stack:
        _, client, redis = await open_connections(stack, settings, redis_options=_REDIS_OPTIONS)
        sessions = TemporalSessionReader(client, tenant=own_tenant)
        server = create_server(sessions, ContextCache(redis), SessionFeed(redis))

        if access is None:
            # The transport is stdio. A signal exits at once, because the thread that reads standard input can't be
            # cancelled, and nothing needs closing.
            on_signals(lambda _number, _frame: os._exit(0))
            await server.run_stdio_async(show_banner=False)
            return 0

        listener = listen_on(host, port)
        url = f"{url_of(listener, host)}/mcp"

        def announce() -> None:
            if json_output:
                print_json({"url": url})
            else:
                stderr().print(f"Serving {url} (with a bearer token)")

        await serve_http(http_config(server, access, TOOL_RULES, tenant), listener, announce)
    return 0


def _access_control(settings: Settings, users: Path | None, token_env: str, tenant: str) -> AccessControl:
    """The server's users; the token in ``token_env`` is an operator's. Raises ``CommandError`` if there are none."""
    operator = AuthenticatedUser(name="mcp", tenant=tenant, role=UserRole.OPERATOR)
    access = load_access_control(settings, users, {os.environ.get(token_env, ""): operator})
    if not access.users and access.provider is None:
        raise CommandError(
            f"--transport http requires a token: set {token_env} to a long random string, add --users, "
            "or set COUNTERMAND_OIDC_ISSUER",
            USAGE,
        )
    return access
