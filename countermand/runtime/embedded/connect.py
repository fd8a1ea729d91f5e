"""Finds the servers for a command: the configured servers, or else the embedded servers, which it starts if needed.

Say that you run ``countermand chat`` in one terminal and ``countermand saga list`` in another. The first command finds
no supervisor at the state folder's socket, and starts one (``supervisor.py``). The second finds it there. Each command
gets the servers' addresses as the reply, and keeps its connection open as a lease. The supervisor stops the servers
some seconds after the last lease has closed, which also happens when a command is killed.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from countermand.runtime.embedded.endpoints import (
    NEEDS_ALL,
    EmbeddedServerError,
    ServerEndpoints,
    SupervisorReply,
    make_folder,
    socket_path,
    supervisor_pid,
)
from countermand.saga.storage.disks import check_room
from countermand.settings import Settings

_DEADLINE = 240.0
"""Seconds until a starting supervisor must have its servers, and until a stopping one must have ended."""

_POLL = 0.03
"""Seconds between two checks while a supervisor starts or stops."""

_spawned: list[subprocess.Popen[bytes]] = []
"""The supervisors that this process started. They outlive it; without a reference, Python warns about them."""


@dataclass(frozen=True)
class SupervisorLease:
    """An open connection to a supervisor. The servers keep running while it is open.

    Attributes:
        reply: The supervisor's reply.
        writer: The connection.
    """

    reply: SupervisorReply
    writer: asyncio.StreamWriter


@asynccontextmanager
async def use_servers(
    settings: Settings, *, notify: Callable[[str], None] | None = None, needs: bytes = NEEDS_ALL
) -> AsyncGenerator[ServerEndpoints]:
    """Provide the servers while the body runs.

    All commands with the same state folder share its embedded servers. They are started if necessary, and stop a few
    seconds after the last command.

    Args:
        settings: Configured addresses take precedence over embedded ones.
        notify: Called with a line of text before servers are started, which takes some seconds.
        needs: Which embedded servers to wait for.

    Raises:
        EmbeddedServerError: The servers could not be started.
        DiskFull: That is because the state folder has no room.
    """
    if not settings.embedded:
        yield ServerEndpoints(
            temporal_host=settings.temporal_host,
            namespace=settings.namespace,
            task_queue=settings.task_queue,
            redis_url=settings.redis_url,
            world_url=settings.world_url,
        )
        return

    lease = await find_servers(settings.state_folder, needs)
    if lease is None:
        await asyncio.to_thread(check_room, settings.state_folder)
        if notify:
            notify("Starting Temporal, Valkey and a worker …")
        lease = await _start(settings, needs)
    try:
        if lease.reply.error:
            await asyncio.to_thread(check_room, settings.state_folder)
        yield _endpoints_from(lease.reply, settings)
    finally:
        lease.writer.close()


@asynccontextmanager
async def simulator_url(*, start: bool = False) -> AsyncGenerator[str]:
    """The URL of the demo's simulated providers: that of the embedded servers, or else ``COUNTERMAND_WORLD_URL``.

    The embedded servers include a simulator if an installed package adds the command ``world``.

    Args:
        start: Start the embedded servers if they are not running.
    """
    settings = Settings()
    if settings.embedded and (start or supervisor_pid(settings.state_folder) is not None):
        async with use_servers(settings) as endpoints:
            yield endpoints.world_url
    else:
        yield settings.world_url


async def find_servers(folder: Path, needs: bytes = NEEDS_ALL) -> SupervisorLease | None:
    """A lease on the folder's servers, or None if none run. Waits for servers that are starting or stopping.

    Raises:
        EmbeddedServerError: The supervisor does not respond, or the folder can't be used.
    """
    await asyncio.to_thread(make_folder, folder)
    try:
        async with asyncio.timeout(_DEADLINE):
            while True:
                if lease := await _request_lease(folder, needs):
                    return lease
                # Without a reply, a supervisor may be starting or stopping. Only its lock shows that there is none.
                if supervisor_pid(folder) is None:
                    return None
                await asyncio.sleep(_POLL)
    except TimeoutError as error:
        raise EmbeddedServerError(
            f"the supervisor of {folder} (process {supervisor_pid(folder)}) does not respond: see {folder / 'logs'}, "
            "then terminate it"
        ) from error


async def _request_lease(folder: Path, needs: bytes) -> SupervisorLease | None:
    """Connect to the folder's supervisor and read its reply. Returns None if there is no socket, or no reply."""
    with suppress(FileNotFoundError, ConnectionError):
        reader, writer = await asyncio.open_unix_connection(socket_path(folder))
        writer.write(needs)
        if line := await reader.readline():
            return SupervisorLease(SupervisorReply.model_validate_json(line), writer)
        writer.close()
    return None


async def wait_until_stopped(folder: Path) -> None:
    """Wait until the folder's supervisor and its servers have ended.

    Raises:
        EmbeddedServerError: They do not end in time.
    """
    try:
        async with asyncio.timeout(_DEADLINE):
            while supervisor_pid(folder) is not None:  # noqa: ASYNC110 - a lock file sends no event
                await asyncio.sleep(_POLL)
    except TimeoutError as error:
        raise EmbeddedServerError(
            f"the supervisor of {folder} (process {supervisor_pid(folder)}) does not stop"
        ) from error


async def _start(settings: Settings, needs: bytes) -> SupervisorLease:
    """Start a supervisor, and return a lease on it, or on one that another command has started at the same time."""
    folder = settings.state_folder
    supervisor = await asyncio.to_thread(_spawn, settings)
    while (lease := await find_servers(folder, needs)) is None:
        exit_code = supervisor.poll()
        if exit_code:
            # On a full disk, its log would not say why.
            await asyncio.to_thread(check_room, folder)
            raise EmbeddedServerError(f"the embedded servers failed to start: see {folder / 'logs' / 'supervisor.log'}")
        if exit_code == 0:
            # Ours exited because another supervisor had the folder, and that one has now ended too.
            supervisor = await asyncio.to_thread(_spawn, settings)
        await asyncio.sleep(_POLL)
    return lease


def _spawn(settings: Settings) -> subprocess.Popen[bytes]:
    """Start a supervisor that stops when no command uses it."""
    from countermand.tools.demo import NO_APP  # noqa: PLC0415 - it loads Temporal's SDK
    from countermand.tools.loading import may_have_toolset  # noqa: PLC0415 - it loads Temporal's SDK

    if settings.app and not may_have_toolset(settings.app):
        # The supervisor's worker does not serve a graph, so it need not import one.
        settings = settings.model_copy(update={"app": NO_APP})
    with (settings.state_folder / "logs" / "supervisor.log").open("ab") as log:
        os.fchmod(log.fileno(), 0o600)
        process = subprocess.Popen(
            [sys.executable, "-m", "countermand", "up", "--while-used"],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            env={**os.environ, **settings.environment},
        )
    _spawned.append(process)
    return process


def _endpoints_from(reply: SupervisorReply, settings: Settings) -> ServerEndpoints:
    """Apply configured URLs to the reply's endpoints. Raises ``EmbeddedServerError`` on a failure or mismatch."""
    embedded = reply.endpoints
    if embedded is None:
        raise EmbeddedServerError(reply.error)
    for name, served, requested in (
        ("namespace", embedded.namespace, settings.namespace),
        ("task queue", embedded.task_queue, settings.task_queue),
    ):
        if served != requested:
            raise EmbeddedServerError(
                f"the embedded servers use the {name} {served!r}, not {requested!r}: stop them first (countermand down)"
            )
    return embedded.model_copy(update=settings.configured_urls)
