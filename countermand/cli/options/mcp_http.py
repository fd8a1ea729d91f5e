"""Serves an MCP server over HTTP until a signal stops the command."""

import os
import socket
from pathlib import Path
from typing import Annotated, Literal

import uvicorn
from cyclopts import Parameter

from countermand.cli.options.listening import serve_http
from countermand.cli.options.users import open_door
from countermand.cli.terminal.console import USAGE, CommandError, print_json, stderr
from countermand.runtime.http_server import url_of
from countermand.saga.model.types import Principal
from countermand.servers.access.door import Door
from countermand.servers.access.users import Role, User
from countermand.settings import Settings

LOOPBACK = "127.0.0.1"
TOKEN_VARIABLE = "COUNTERMAND_TOKEN"  # noqa: S105 - the variable's name, not the token


Transport = Annotated[Literal["stdio", "http"], Parameter(help="The MCP transport.")]
Host = Annotated[str, Parameter(help="Address to listen on; http only.")]
Port = Annotated[int, Parameter(help="Port to listen on, 0 for a free one; http only.")]
TokenVariable = Annotated[str, Parameter(help="Variable with the bearer token; http only.")]


def mcp_door(settings: Settings, users: Path | None, token_env: str, holder: Principal) -> Door:
    """The users of an MCP server. The ``holder`` of the token in the variable ``token_env`` is an operator.

    Raises:
        CommandError: There would be none.
    """
    operator = User(name=holder.user or "mcp", tenant=holder.tenant, role=Role.OPERATOR)
    door = open_door(settings, users, {os.environ.get(token_env, ""): operator})
    if not door.users and door.provider is None:
        raise CommandError(
            f"--transport http requires a token: set {token_env} to a long random string, add --users, "
            "or set COUNTERMAND_OIDC_ISSUER",
            USAGE,
        )
    return door


async def serve_mcp(config: uvicorn.Config, listener: socket.socket, host: str, *, as_json: bool) -> None:
    """Serve an MCP server's ``http_config``, and print its URL for clients of ``host`` once it responds."""
    url = f"{url_of(listener, host)}/mcp"

    def announce() -> None:
        if as_json:
            print_json({"url": url})
        else:
            stderr().print(f"Serving {url} (with a bearer token)")

    await serve_http(config, listener, announce)
