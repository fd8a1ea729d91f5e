"""Commands that serve HTTP: open their port, and serve until a signal stops them."""

import socket
from collections.abc import Callable

import uvicorn

from countermand.cli.terminal import interruption
from countermand.cli.terminal.console import CommandError
from countermand.runtime.http_server import listen, serve_app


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
