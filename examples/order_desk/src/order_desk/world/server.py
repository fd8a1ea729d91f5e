"""Serves the simulated providers: in this process for tests, or as a command."""

import asyncio
import socket
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import override

import uvicorn
from uvicorn.protocols.http.h11_impl import H11Protocol

from order_desk.world.app import create_app


@dataclass(frozen=True)
class World:
    """A running server."""

    url: str


class _Protocol(H11Protocol):
    """HTTP/1.1 with the transport in the request's state, because faults close connections."""

    @override
    def connection_made(self, transport: asyncio.Transport) -> None:  # pyright: ignore[reportIncompatibleMethodOverride] - as uvicorn's own
        super().connection_made(transport)
        self.app_state = {**self.app_state, "transport": transport}


class _Server(uvicorn.Server):
    """Reports when it has started, and leaves signals to the program."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self.ready = asyncio.Event()

    @override
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.ready.set()

    @contextmanager
    @override
    def capture_signals(self) -> Generator[None]:
        yield


def listen(host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    """Open a listening socket; port 0 selects a free one. Raises ``OSError``."""
    listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    # Connections inherit it. With Nagle's algorithm, every response takes 40 ms longer.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return listener


def url_of(listener: socket.socket) -> str:
    """The base URL of a server on this socket."""
    host, port = listener.getsockname()[:2]
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


@asynccontextmanager
async def serve_world(
    db: Path | None = None, listener: socket.socket | None = None, *, token: str = "", embedded: bool = False
) -> AsyncGenerator[World]:
    """Serve the simulated providers while the body runs, by default in memory, on a free port and without a token."""
    app = create_app(db, token, embedded=embedded)
    config = uvicorn.Config(
        app,
        http=_Protocol,
        ws="none",
        lifespan="on",
        log_level="warning",
        access_log=False,
        # Longer than clients keep idle connections, so that they never send on one that is being closed.
        timeout_keep_alive=60,
        timeout_graceful_shutdown=5,
    )
    with listener or listen() as open_listener:
        url = url_of(open_listener)
        server = _Server(config)
        serving = asyncio.create_task(server.serve([open_listener]))
        try:
            await server.ready.wait()
            yield World(url.replace("//", f"//:{token}@") if token else url)
        finally:
            app.state.simulation.closing.set()
            server.should_exit = True
            await serving
