"""Serves the simulated providers: in this process for tests, or as a command."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from socket import socket

import uvicorn
from typing_extensions import override
from uvicorn.protocols.http.h11_impl import H11Protocol

from countermand.runtime.http_server import listen, serve_app, url_of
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


@asynccontextmanager
async def serve_world(
    db: Path | None = None, listener: socket | None = None, *, token: str = ""
) -> AsyncGenerator[World]:
    """Serve the simulated providers while the body runs, by default in memory, on a free port and without a token."""
    app = create_app(db, token)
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
        async with serve_app(config, open_listener, on_stop=app.state.simulation.closing.set):
            yield World(url.replace("//", f"//:{token}@") if token else url)
