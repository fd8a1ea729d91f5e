"""The link between a gateway's worker and the MCP servers of its clients: lines of JSON over a Unix socket.

Each gateway holds one link open, on which the worker sends messages. A request that passes through has a link of its
own, which ends with the reply.

The worker holds the connections to the foreign servers and outlives its clients. A closed link shows it that a client's
gateway is gone, even if it was killed.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Annotated, Literal

import mcp_types
from pydantic import Field, TypeAdapter

from countermand.runtime.embedded.state_folder import make_socket_folder, socket_path
from countermand.saga.model.types import Frozen, JsonObject
from countermand.servers.gateway.contents import Contents
from countermand.servers.gateway.rules import ToolRule

_MAX_LINE = 64 * 2**20
"""Bytes. A line carries the schemas of all tools, or a resource."""


class Hello(Frozen):
    """The first line of a client's gateway: its id, with which the ids of its sagas begin."""

    gateway: str


Request = (
    mcp_types.ReadResourceRequest | mcp_types.GetPromptRequest | mcp_types.CompleteRequest | mcp_types.CallToolRequest
)
"""The requests that only read, and pass through. A tool is called only to read what a step will overwrite."""


class Passed(Frozen):
    """A request that passes through to a server."""

    server: str
    roots: tuple[str, ...] = ()
    request: Annotated[Request, Field(discriminator="method")]


class Reply(Frozen):
    """The result of a request that passed through, as on the wire, or why there is none."""

    result: JsonObject = Field(default={})
    error: str = ""


class ServedTool(Frozen):
    """A tool as clients see it, and its rule."""

    name: str
    tool: JsonObject
    rule: ToolRule

    @property
    def listed(self) -> mcp_types.Tool:
        """The tool as its server lists it."""
        return mcp_types.Tool.model_validate(self.tool)


class Catalogue(Frozen):
    """All that the gateway serves now, and what is wrong with the rest."""

    kind: Literal["catalogue"] = "catalogue"
    config: str = Field(description="The digest of the configuration that the worker uses.")
    tools: tuple[ServedTool, ...] = ()
    contents: Contents = Contents()
    instructions: str = ""
    problems: tuple[str, ...] = ()


class CallProgress(Frozen):
    """The progress of a client's request."""

    kind: Literal["progress"] = "progress"
    request: str
    progress: float
    total: float | None
    message: str | None


Message = Annotated[Catalogue | CallProgress, Field(discriminator="kind")]
_MESSAGE: TypeAdapter[Catalogue | CallProgress] = TypeAdapter(Message)
_FIRST: TypeAdapter[Hello | Passed] = TypeAdapter(Hello | Passed)

Pass = Callable[[Passed], Awaitable[Reply]]
"""Passes a request to its server."""


class Hub:
    """The worker's end.

    Args:
        pass_on: Passes a request to its server.

    Attributes:
        gateways: The ids of the gateways that are connected now.
    """

    def __init__(self, pass_on: Pass) -> None:
        self._pass_on = pass_on
        self.gateways: list[str] = []
        self._catalogue: Catalogue | None = None
        self._writers: set[asyncio.StreamWriter] = set()

    def publish(self, message: Catalogue | CallProgress) -> None:
        """Send a message to all gateways; new ones receive the latest catalogue."""
        if isinstance(message, Catalogue):
            self._catalogue = message
        for writer in self._writers:
            _write(writer, message)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one gateway until it closes the link, or one request."""
        try:
            first = _FIRST.validate_json(await reader.readline())
        except ValueError:
            writer.close()
            return
        if isinstance(first, Passed):
            _write(writer, await self._pass_on(first))
            writer.close()
            return
        gateway = first.gateway
        self.gateways.append(gateway)
        self._writers.add(writer)
        if self._catalogue is not None:
            _write(writer, self._catalogue)
        try:
            with suppress(ConnectionError):
                await reader.read()
        finally:
            self.gateways.remove(gateway)
            self._writers.remove(writer)
            writer.close()


@asynccontextmanager
async def open_hub(folder: Path, pass_on: Pass) -> AsyncGenerator[Hub]:
    """Accept links in a gateway's folder. The caller holds the folder's lock."""
    hub, path = Hub(pass_on), socket_path(folder)
    make_socket_folder(path)
    path.unlink(missing_ok=True)
    listener = await asyncio.start_unix_server(hub.serve, path, limit=_MAX_LINE)
    try:
        yield hub
    finally:
        listener.close()
        path.unlink(missing_ok=True)


async def follow(folder: Path, gateway: str, receive: Callable[[Catalogue | CallProgress], None]) -> None:
    """Open a link and receive the worker's messages until it ends.

    Raises:
        OSError: No worker runs.
    """
    reader, writer = await asyncio.open_unix_connection(socket_path(folder), limit=_MAX_LINE)
    with closing(writer):
        _write(writer, Hello(gateway=gateway))
        while line := await reader.readline():
            receive(_MESSAGE.validate_json(line))


async def pass_through(folder: Path, passed: Passed) -> Reply:
    """Pass a request to its server, by way of the worker."""
    try:
        reader, writer = await asyncio.open_unix_connection(socket_path(folder), limit=_MAX_LINE)
    except OSError:
        return Reply(error="the gateway's worker is starting: try again")
    with closing(writer):
        _write(writer, passed)
        line = await reader.readline()
        return Reply.model_validate_json(line) if line else Reply(error="the gateway's worker has stopped: try again")


def _write(writer: asyncio.StreamWriter, message: Frozen) -> None:
    writer.write(message.model_dump_json().encode() + b"\n")
