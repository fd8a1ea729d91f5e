"""``countermand gateway``: an MCP server that makes the tools of other MCP servers steps of transactions."""

import asyncio
import sys
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import yaml
from cyclopts import App, Parameter
from fastmcp import Client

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
from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import ERROR, USAGE, CommandError, print_json
from countermand.cli.terminal.logs import log_to_stderr
from countermand.runtime.client import connect
from countermand.runtime.embedded import use_servers
from countermand.saga.model.toolset import Toolset
from countermand.servers.access.mcp import http_config
from countermand.servers.gateway.backend.foreign import START_TIMEOUT
from countermand.servers.gateway.backend.worker import queue_of, run_worker
from countermand.servers.gateway.config import ServerConfig, load_config
from countermand.servers.gateway.frontend.negotiation import serve_stdio
from countermand.servers.gateway.frontend.server import GatewayServer
from countermand.servers.gateway.frontend.supervisor import WorkerSupervisor
from countermand.servers.gateway.recorded import gateway_tools
from countermand.servers.gateway.suggest import as_yaml, propose
from countermand.settings import Settings
from countermand.tools.builtin.toolset import BUILTIN

PORT = 8730

gateway = App(name="gateway")
Config = Annotated[Path, Parameter(help="The YAML file with the servers and the rules for their tools.")]


@gateway.default
async def serve(
    config: Config,
    /,
    *,
    transport: Transport = "stdio",
    host: Host = LOOPBACK,
    port: Port = PORT,
    token_env: TokenVariable = TOKEN_VARIABLE,
    users: UsersFile = None,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the server's URL as JSON.")] = False,
) -> int:
    """Serve the tools of the servers in a file, each call a step of the client's transaction.

    Example: countermand gateway gateway.yaml
    """
    if transport == "stdio" and (host, port) != (LOOPBACK, PORT):
        raise CommandError("--host and --port require --transport http", USAGE)
    log_to_stderr()
    settings, loaded = Settings(), load_config(config)
    changed = asyncio.Event()
    supervisor = WorkerSupervisor(loaded, config, settings, changed.set)
    server = GatewayServer(loaded, supervisor)

    async def run_backend() -> None:
        """Run what the server needs, and report changed tools to its clients."""
        async with supervisor.running(), use_servers(settings) as endpoints:
            client = await connect(
                endpoints, settings=settings, tools=Toolset(BUILTIN, gateway_tools(settings.state_folder))
            )
            server.ready.set_result((client, queue_of(endpoints.task_queue, loaded)))
            await server.follow_changes(changed)

    if transport == "stdio":
        await interruption.serve_until_stopped(_serve(serve_stdio(server.mcp), run_backend()))
        return 0
    door = mcp_door(settings, users, token_env, loaded.principal)
    http = http_config(server.mcp, door, server.rules, stateless=False)
    serving = serve_mcp(http, listen_on(host, port), host, as_json=json_output)
    await interruption.serve_until_stopped(_serve(serving, run_backend()))
    return 0


async def _serve(serving: Coroutine[None, None, None], backend: Coroutine[None, None, None]) -> None:
    """Serve until the clients are gone or the backend fails; clients are disconnected before the backend stops."""
    tasks = [asyncio.create_task(serving), asyncio.create_task(backend)]
    try:
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
            with suppress(asyncio.CancelledError, Exception):
                await task
    for task in ended:
        task.result()


@gateway.command
async def worker(
    config: Config,
    /,
    *,
    while_used: Annotated[bool, Parameter(help="Stop when no client and no open transaction is left.")] = False,
    json_output: Annotated[bool, Parameter(name="--json", help="Print the task queue as JSON.")] = False,
) -> int:
    """Run the worker of a gateway, which its clients otherwise start themselves.

    Example: countermand gateway worker gateway.yaml
    """
    log_to_stderr()
    settings, loaded = Settings(), load_config(config)
    if json_output:
        print_json({"serving": queue_of(settings.task_queue, loaded)})
    await interruption.serve_until_stopped(run_worker(loaded, settings, while_used=while_used))
    return 0


@gateway.command
async def suggest(
    server: Annotated[str, Parameter(help="The server's URL, or its program.")],
    /,
    *args: Annotated[str, Parameter(help="The program's arguments.", allow_leading_hyphen=True)],
    json_output: Annotated[bool, Parameter(name="--json", help="Print JSON; put it before the server.")] = False,
) -> int:
    """Write a configuration for a server: its tested preset, or guesses that are inactive until you enable them.

    Example: countermand gateway suggest npx -y @modelcontextprotocol/server-filesystem /tmp/notes > gateway.yaml
    """
    config = ServerConfig(url=server) if "://" in server else ServerConfig(command=server, args=args)
    try:
        async with Client(config.transport(), init_timeout=START_TIMEOUT) as client:
            tools, name = await client.list_tools(), client.server_info.name if client.server_info else ""
    except Exception as error:
        # A transport can raise anything.
        raise CommandError(f"{server}: can't list its tools: {error}", ERROR) from error
    proposed = as_yaml(config, propose(tools, name))
    if json_output:
        print_json(yaml.safe_load(proposed))
    else:
        sys.stdout.write(proposed)
    return 0
