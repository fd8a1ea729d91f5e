"""Commands that serve HTTP: open their port, and serve until a signal stops them."""

import asyncio
import os
import socket
from collections.abc import AsyncGenerator, Callable, Generator, Mapping
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Annotated, override

import uvicorn
from cyclopts import Parameter

from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import CommandError
from countermand.servers.access.control import AccessControl
from countermand.servers.access.oidc import IdentityProvider
from countermand.servers.access.users import AuthenticatedUser, RequestQuotas, load_users, token_hash
from countermand.settings import Settings

UsersFile = Annotated[
    Path | None, Parameter(help="YAML file of users with static tokens: see 'countermand admin token'.")
]


def listen_on(host: str, port: int) -> socket.socket:
    """Open the port that a command's options name."""
    try:
        return listen(host, port)
    except (OSError, OverflowError) as error:
        why = error.strerror if isinstance(error, OSError) else "ports are 0 to 65535"
        raise CommandError(f"--port: can't listen on {host}:{port} ({why}): choose another port") from error


async def serve_http(
    config: uvicorn.Config,
    listener: socket.socket,
    announce: Callable[[], object],
    *,
    on_stop: Callable[[], object] = lambda: None,
) -> None:
    """Serve an application until a signal stops the command.

    Args:
        config: The application and uvicorn's options.
        listener: An open socket.
        announce: Called once the server responds.
        on_stop: See ``serve_app``.
    """
    async with serve_app(config, listener, on_stop=on_stop):
        announce()
        await interruption.wait_for_signal()


# Serves an ASGI application with uvicorn while a block of code runs.


class _UvicornWithoutSignals(uvicorn.Server):
    """Leaves signals to the program: uvicorn handles them only after a while, and raises them again at its end."""

    def __init__(self, config: uvicorn.Config, on_stop: Callable[[], object]) -> None:
        super().__init__(config)
        self.ready = asyncio.Event()
        self._on_stop = on_stop

    @override
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        self.ready.set()

    @override
    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._on_stop()
        await super().shutdown(sockets)

    @contextmanager
    @override
    def capture_signals(self) -> Generator[None]:
        yield


@asynccontextmanager
async def serve_app(
    config: uvicorn.Config, listener: socket.socket, *, on_stop: Callable[[], object] = lambda: None
) -> AsyncGenerator[None]:
    """Serve an application while the body runs, which starts once it responds; then complete its requests.

    Args:
        config: The application and uvicorn's options.
        listener: An open socket; it is closed at the end.
        on_stop: Called before the last requests are awaited, to end those that never end.
    """
    server = _UvicornWithoutSignals(config, on_stop)
    # A task of its own: a uvicorn that is cancelled reports that its application failed.
    serving = asyncio.create_task(server.serve([listener]))
    try:
        await server.ready.wait()
        yield
    finally:
        server.should_exit = True
        await serving


def listen(host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    """Open a listening socket. Port 0 selects a free port.

    Raises:
        OSError: The address is in use or not available.
        OverflowError: There is no such port.
    """
    family, kind, protocol, _, address = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)[0]
    # The protocol matters: asyncio disables Nagle's algorithm only on sockets created with IPPROTO_TCP, and with
    # Nagle every response takes 40 ms longer.
    listener = socket.socket(family, kind, protocol)
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((address[0], port, *address[2:]))
        listener.listen(512)
    except OSError, OverflowError:
        listener.close()
        raise
    return listener


def url_of(listener: socket.socket, host: str = "") -> str:
    """The base URL of a server on this socket.

    Args:
        listener: The socket.
        host: The name or address for clients; by default the socket's.
    """
    address, port = listener.getsockname()[:2]
    name = host or address
    is_ipv6 = ":" in name
    if is_ipv6:
        name = f"[{name}]"
    return f"http://{name}:{port}"


# The users of the commands that serve HTTP.


def load_access_control(
    settings: Settings, file: Path | None, tokens: Mapping[str, AuthenticatedUser]
) -> AccessControl:
    """Admit the users of the settings' identity provider, of a file, and of these tokens."""
    # A caller passes an empty token if none is configured. That must admit nobody.
    users = {token_hash(token): user for token, user in tokens.items() if token}
    if file:
        users.update(load_users(file))

    client_secret = os.environ.get("COUNTERMAND_OIDC_CLIENT_SECRET", "")
    provider = IdentityProvider(settings, client_secret) if settings.oidc_issuer else None
    return AccessControl(users, RequestQuotas(settings.requests_per_minute), provider)
