"""The connections to the MCP servers behind the gateway: kept open, and opened again when they are lost."""

import asyncio
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from contextvars import Context
from functools import partial

import mcp_types
import structlog
from fastmcp import Client as McpClient
from fastmcp.client.messages import MessageHandler
from fastmcp.client.transports import ClientTransport
from fastmcp.server.providers.proxy import ProxyClient
from mcp import MCPError
from typing_extensions import override

from countermand.saga.model.errors import ToolError, ToolRefused, ToolUnavailable
from countermand.saga.model.types import JsonObject
from countermand.saga.model.wording import as_one_line
from countermand.servers.gateway.config import ServerConfig
from countermand.servers.gateway.contents import Content
from countermand.servers.gateway.link import Passed, Reply, Request
from countermand.servers.gateway.steps import NotReached, Progress, Roots, Servers, server_named

Listed = Callable[[str, list[mcp_types.Tool], list[Content], str], None]

_RESULTS: dict[str, type[mcp_types.Result]] = {
    "tools/call": mcp_types.CallToolResult,
    "resources/read": mcp_types.ReadResourceResult,
    "prompts/get": mcp_types.GetPromptResult,
    "completion/complete": mcp_types.CompleteResult,
}

_PING_INTERVAL, _PING_TIMEOUT = 5.0, 5.0
"""Seconds. A server that does not answer a ping has lost the connection, unless it is working on a call."""

START_TIMEOUT = 60.0
"""Seconds for a server to start and to answer the handshake; some install themselves first."""

_MAX_RETRY_DELAY = 5.0

_STRAGGLERS = 3.0
"""Seconds that the first catalogue waits for other servers once one is connected. Later ones are announced."""

_ROOTS_SETTLE = 0.5
"""Seconds for a server to apply its roots after the handshake; MCP has no acknowledgement."""

_NOT_RUN = {mcp_types.METHOD_NOT_FOUND, mcp_types.INVALID_PARAMS}
"""JSON-RPC errors by which a server rejects a call before it runs it."""


log = structlog.get_logger()


class ForeignServer:
    """One server.

    Args:
        name: Its name in the configuration.
        config: How to reach it.
        listed: Receives its name, tools, other contents and instructions, at first and whenever they change.
        roots: What it gets when it asks for the client's roots.
    """

    def __init__(self, name: str, config: ServerConfig, listed: Listed, roots: Roots) -> None:
        self.name = name
        self.overwriting = asyncio.Lock()
        self._roots = roots
        self.tried = asyncio.Event()
        self._config = config
        self._listed = listed
        self._client: ProxyClient[ClientTransport] | None = None
        self.connected = asyncio.Event()
        self._look_again = asyncio.Event()
        self._running = 0
        self._error = "not connected yet"

    async def run(self) -> None:
        """Keep the connection open until cancelled."""
        delay = 0.1
        while True:
            try:
                async with self._new_client() as client:
                    self._client, delay = client, 0.1
                    await asyncio.sleep(_ROOTS_SETTLE if self._roots else 0)
                    await self._follow(client)
            except Exception as error:  # noqa: BLE001 - a transport can raise anything; it is tried again
                self._error = as_one_line(error) or type(error).__name__
                log.warning("MCP server unavailable", server=self.name, error=self._error)
            finally:
                self._client = None
                self.connected.clear()
                self.tried.set()
            await asyncio.sleep(delay)
            delay = min(2 * delay, _MAX_RETRY_DELAY)

    async def call(self, tool: str, args: JsonObject, *, seconds: float, progress: Progress) -> JsonObject:
        """Call a tool and return the complete result, as on the wire.

        Args:
            tool: The tool's name.
            args: Its arguments.
            seconds: Time to wait for a lost connection, and then for the result.
            progress: Receives the server's progress notifications.

        Raises:
            ToolRefused: The server was not reached, or rejected the call before running it.
            ToolUnavailable: There is no result; the call may have had its effect.
        """
        client = await self._connection(seconds)
        self._running += 1
        try:
            async with asyncio.timeout(seconds):
                result = await client.call_tool_mcp(tool, args, progress_handler=progress, timeout=seconds)
        except TimeoutError as error:
            raise ToolUnavailable(f"{self.name} returned no result within {seconds:g} s") from error
        except Exception as error:
            if isinstance(error, MCPError) and error.code == mcp_types.INVALID_REQUEST:
                # A server that has restarted no longer knows the session.
                self._look_again.set()
                raise NotReached(f"{self.name} rejected the call: {error}") from error
            if isinstance(error, MCPError) and error.code in _NOT_RUN:
                raise ToolRefused(f"{self.name} rejected the call: {error}") from error
            # Transports raise their own errors, in any case there is no result.
            self._look_again.set()
            raise ToolUnavailable(f"{self.name} returned no result: {as_one_line(error)}") from error
        finally:
            self._running -= 1
        return result.model_dump(mode="json", by_alias=True, exclude_none=True)

    async def pass_on(self, request: Request) -> JsonObject:
        """Pass on a request that only reads, and return the complete result, as on the wire.

        Raises:
            ToolError: There is no result.
        """
        seconds = self._config.timeout
        client = await self._connection(seconds)
        self._running += 1
        try:
            result = await client.session.send_request(request, _RESULTS[request.method], seconds)
        except MCPError as error:
            raise ToolRefused(str(error)) from error
        except Exception as error:
            self._look_again.set()
            raise ToolUnavailable(f"{self.name} returned no result: {as_one_line(error)}") from error
        finally:
            self._running -= 1
        return result.model_dump(mode="json", by_alias=True, exclude_none=True)

    async def _connection(self, seconds: float) -> ProxyClient[ClientTransport]:
        """The connection, once it is open. Raises ``ToolRefused`` if that takes longer."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.connected.wait()
        if self._client is None or not self.connected.is_set():
            raise NotReached(f"not run: {self.name} is unavailable: {self._error}")
        return self._client

    def _new_client(self) -> ProxyClient[ClientTransport]:
        """A client that passes results on without checking them against the server's schemas.

        It speaks the versions of MCP with sessions, in which the server reports changes of its tools.
        """
        return ProxyClient(
            self._config.transport(),
            forward_incoming_headers=False,
            init_timeout=START_TIMEOUT,
            message_handler=_Changes(self._look_again.set),
            log_handler=self._log,
            progress_handler=None,
            roots=list(self._roots) or None,
            sampling_handler=None,
            elicitation_handler=None,
        )

    async def _follow(self, client: ProxyClient[ClientTransport]) -> None:
        """List what the server has, again whenever that changes, until the connection is lost."""
        known: tuple[list[mcp_types.Tool], list[Content]] | None = None
        while True:
            self._look_again.clear()
            listing = await client.list_tools(), await contents_of(client)
            if listing != known:
                known = listing
                self._listed(self.name, *listing, client.instructions or "")
            self.connected.set()
            self.tried.set()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._look_again.wait(), _PING_INTERVAL)
            if not self._look_again.is_set() and not self._running:
                await asyncio.wait_for(client.ping(), _PING_TIMEOUT)

    async def _log(self, message: mcp_types.LoggingMessageNotificationParams) -> None:
        log.info("MCP server", server=self.name, level=message.level, message=str(message.data)[:1000])


async def contents_of(client: McpClient[ClientTransport]) -> list[Content]:
    """The resources, templates and prompts of a server."""
    has, contents = client.server_capabilities, list[Content]()
    resources = (client.list_resources, client.list_resource_templates) if has and has.resources else ()
    prompts = (client.list_prompts,) if has and has.prompts else ()
    for listing in (*resources, *prompts):
        # Some servers declare resources, but don't implement templates.
        with suppress(MCPError):
            contents += await listing()
    return contents


class _Changes(MessageHandler):
    def __init__(self, notify: Callable[[], None]) -> None:
        self._notify = notify

    @override
    async def on_tool_list_changed(self, message: mcp_types.ToolListChangedNotification) -> None:
        self._notify()

    @override
    async def on_resource_list_changed(self, message: mcp_types.ResourceListChangedNotification) -> None:
        self._notify()

    @override
    async def on_prompt_list_changed(self, message: mcp_types.PromptListChangedNotification) -> None:
        self._notify()


async def pass_on(servers: Servers, passed: Passed) -> Reply:
    """Pass a request on to one of the servers that this process is connected to."""
    try:
        return Reply(result=await server_named(servers, passed.server, passed.roots).pass_on(passed.request))
    except ToolError as error:
        return Reply(error=str(error))


class _Connections:
    """The connections to one server: one for each set of roots, so that no client works in another's folder."""

    def __init__(self, server_for: Callable[[Roots], ForeignServer]) -> None:
        self._server_for = server_for
        self._open: dict[Roots, ForeignServer] = {}
        self.tasks: list[asyncio.Task[None]] = []
        self.first = self._connect(())
        self._used = False

    def __call__(self, roots: Roots) -> ForeignServer:
        if roots and not self._used:
            # It has only listed the tools, and some programs can't run twice.
            del self._open[()]
            self.tasks[0].cancel()
        self._used = True
        return self._open.get(roots) or self._connect(roots)

    def _connect(self, roots: Roots) -> ForeignServer:
        server = self._open[roots] = self._server_for(roots)
        self.tasks.append(asyncio.create_task(server.run(), context=Context()))
        return server


@asynccontextmanager
async def connected(configs: Mapping[str, ServerConfig], servers: Servers, listed: Listed) -> AsyncGenerator[None]:
    """Connect, and add the connections to ``servers``. Returns when all were tried, or soon after one was reached."""
    opened = {name: _Connections(partial(ForeignServer, name, config, listed)) for name, config in configs.items()}
    servers.update(opened)
    first = [connections.first for connections in opened.values()]
    trying = {asyncio.create_task(server.tried.wait()) for server in first}
    try:
        while trying and not any(server.connected.is_set() for server in first):
            _, trying = await asyncio.wait(trying, return_when=asyncio.FIRST_COMPLETED)
        if trying:
            await asyncio.wait(trying, timeout=_STRAGGLERS)
        yield
    finally:
        tasks = [*trying, *(task for connections in opened.values() for task in connections.tasks)]
        for task in tasks:
            task.cancel()
        for name in opened:
            del servers[name]
        await asyncio.wait(tasks)
