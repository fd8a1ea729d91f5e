"""Serves an MCP server over HTTP until a signal stops the command."""

import socket

from fastmcp import FastMCP

from countermand.cache.mcp_server import http_config
from countermand.cli.console import print_json, stderr
from countermand.cli.listening import serve_http
from countermand.runtime.http_server import url_of


async def serve_mcp(
    server: FastMCP, listener: socket.socket, host: str, *, token_env: str, as_json: bool, stateless: bool = True
) -> None:
    """Serve an MCP server, and print its URL once it responds.

    Args:
        server: The server, with its own authentication.
        listener: An open socket.
        host: The name or address for clients.
        token_env: The variable with the bearer token, to be named to the user.
        as_json: Print the URL as JSON.
        stateless: See ``http_config``.
    """
    url = f"{url_of(listener, host)}/mcp"

    def announce() -> None:
        if as_json:
            print_json({"url": url})
        else:
            stderr().print(f"Serving {url} (bearer token from {token_env})")

    await serve_http(http_config(server, stateless=stateless), listener, announce)
