"""The supervisor: the process that runs all servers of a state folder, for all the commands that use them.

It locks the folder, so that there is only one, and listens on a Unix socket. It then starts Temporal, Valkey and the
workers, and restarts any that exits. A command that connects gets one line: the servers' addresses, or why they did not
start. ``connect.py`` is the other side of this exchange.
"""

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Callable

from countermand.payloads.encryption import KEY_FILE as PAYLOAD_KEY_FILE
from countermand.payloads.encryption import load_cipher, new_key
from countermand.runtime.embedded import servers
from countermand.runtime.embedded.endpoints import (
    EmbeddedServerError,
    ServerEndpoints,
    SupervisorReply,
    access_secret,
    lock_folder,
    make_folder,
    make_socket_folder,
    socket_path,
    write_private,
)
from countermand.runtime.embedded.servers import EmbeddedServer, watched_group
from countermand.saga.audit.keys import KEY_FILE, create_development_key
from countermand.saga.model.backoff import Backoff
from countermand.settings import Settings

IDLE_TIMEOUT = 5.0
"""Seconds after the last command until the servers stop."""

STAY = b"stay\n"
"""The message by which a client keeps the servers running when no command uses them."""

_RESTART_BACKOFF = Backoff(0.25, 10)

_STABLE_AFTER = 30.0
"""Seconds for which a server must have run for its next restart to be immediate again."""

log = logging.getLogger(__name__)


class ServerSupervisor:
    """Starts, restarts and stops the servers, and reports their addresses to clients.

    Args:
        settings: The namespace, the task queue and the state folder.
        ports: The ports to serve on.
        while_used: Stop when no command has been connected for ``IDLE_TIMEOUT`` seconds.
        announce: Called with the servers' addresses once they are healthy.
    """

    def __init__(
        self,
        settings: Settings,
        ports: servers.ServerPorts,
        *,
        while_used: bool,
        announce: Callable[[SupervisorReply], None],
    ) -> None:
        self._settings = settings
        self._folder = settings.state_folder
        self._ports = ports
        self._while_used = while_used
        self._announce = announce
        self._reply: asyncio.Future[SupervisorReply] = asyncio.get_running_loop().create_future()
        self._reply_sent = asyncio.Event()
        self._leases: set[asyncio.StreamWriter] = set()
        self._idle_timer: asyncio.TimerHandle | None = None
        self._servers: list[EmbeddedServer] = []
        self._run_task: asyncio.Task[None] | None = None

    async def run(self) -> bool:
        """Run the servers until a signal stops them. Returns false immediately if the folder has another supervisor.

        Raises:
            EmbeddedServerError: The servers could not be started. Connected clients have received the error.
        """
        make_folder(self._folder)
        with lock_folder(self._folder) as lock:
            if lock is None:
                return False

            path = socket_path(self._folder)
            make_socket_folder(path)
            # A supervisor that was killed has left its socket behind.
            path.unlink(missing_ok=True)
            listener = await asyncio.start_unix_server(self._serve, path)
            try:
                await self._run_until_stopped(lock)
            except EmbeddedServerError as error:
                await self._report(error)
                raise
            finally:
                listener.close()
                for lease in self._leases:
                    lease.close()
                path.unlink(missing_ok=True)
        return True

    async def _run_until_stopped(self, lock: int) -> None:
        self._run_task = asyncio.create_task(self._run_servers(lock))
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            asyncio.get_running_loop().add_signal_handler(number, self._stop)
        with contextlib.suppress(asyncio.CancelledError):
            await self._run_task

    def _stop(self) -> None:
        """Stop the servers. A second signal does not interrupt this."""
        if self._run_task is not None and not self._stopping:
            self._run_task.cancel()

    @property
    def _stopping(self) -> bool:
        return self._run_task is not None and self._run_task.cancelling() > 0

    async def _report(self, error: EmbeddedServerError) -> None:
        """Send an error to the waiting clients, and to the command that is about to connect."""
        self._reply.set_result(self._make_reply(error=str(error)))
        # With ``while_used``, a command has started this supervisor. After a plain ``countermand up``, there may be no
        # client to wait for.
        if self._while_used or self._leases:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._reply_sent.wait(), IDLE_TIMEOUT)

    async def _run_servers(self, lock: int) -> None:
        """Start the servers, reply to the clients, and keep the servers running until this task is cancelled."""
        # The watchdog inherits the lock: if this process is killed, no new supervisor starts before the servers end.
        with watched_group(lock) as group:
            try:
                with self._ports.reserved() as ports:
                    endpoints = await self._start(group, ports)
                reply = self._make_reply(endpoints=endpoints)
                self._reply.set_result(reply)
                self._announce(reply)
                self._restart_idle_timer()
                await asyncio.gather(*(self._keep_running(server, group) for server in self._servers))
            finally:
                for server in reversed(self._servers):
                    await server.stop()

    async def _start(self, group: int, ports: servers.ServerPorts) -> ServerEndpoints:
        """Start all servers at once, and return their addresses when a chat could begin."""
        servers.check_folder_version(self._folder)
        self._create_missing_keys()
        secret = access_secret(self._folder)
        endpoints = servers.endpoints_of(self._settings, ports, secret)

        temporal = servers.temporal(self._settings, ports, self._folder)
        others: list[EmbeddedServer] = []
        # A server for which the user has configured a URL is not started.
        configured = self._settings.configured_urls
        if "redis_url" not in configured:
            others.append(servers.valkey(ports, self._folder, secret))
        # The "world" server simulates the providers that a demo's tools call. Its URL is empty if no demo is installed.
        if endpoints.world_url and "world_url" not in configured:
            others.append(servers.world(ports, self._folder, secret))
        others.append(servers.worker(self._settings, endpoints, self._folder, "chats"))
        batch_worker = servers.worker(self._settings, endpoints, self._folder, "batches")

        for server in (temporal, *others, batch_worker):
            await server.start(group)
            self._servers.append(server)
        # Don't wait for the batches' worker, so that a chat can begin earlier.
        await asyncio.gather(self._prepare_temporal(temporal, endpoints), *(server.wait_healthy() for server in others))
        return endpoints

    def _create_missing_keys(self) -> None:
        """Create the key that signs the audit log and the key that encrypts payloads, unless they exist."""
        if not (self._folder / KEY_FILE).exists():
            create_development_key(self._folder)
        if load_cipher(self._folder) is None:
            # Even on a laptop, payloads are encrypted: every user of the machine can reach Temporal.
            write_private(self._folder / PAYLOAD_KEY_FILE, new_key())

    async def _prepare_temporal(self, temporal: EmbeddedServer, endpoints: ServerEndpoints) -> None:
        await temporal.wait_healthy()
        await servers.prepare_namespace(endpoints, load_cipher(self._folder))

    async def _keep_running(self, server: EmbeddedServer, group: int) -> None:
        """Restart a server whenever it exits: immediately at first, then with increasing delays."""
        loop = asyncio.get_running_loop()
        restarts = 0
        while server.process is not None:
            started = loop.time()
            code = await server.process.wait()
            if loop.time() - started > _STABLE_AFTER:
                restarts = 0
            delay = _RESTART_BACKOFF.after_retries(restarts - 1).total_seconds() if restarts else 0
            log.warning("%s exited with code %s, restarting in %g s", server.name, code, delay)
            await asyncio.sleep(delay)
            restarts += 1
            await server.start(group)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Reply to a client. Its open connection is its lease on the servers."""
        self._leases.add(writer)
        self._restart_idle_timer()
        try:
            reply = await asyncio.shield(self._reply)
            if self._stopping:
                # Without a reply, the client waits for the end of these servers, and starts new ones.
                return
            writer.write(reply.model_dump_json().encode() + b"\n")
            await writer.drain()
            self._reply_sent.set()

            # This loop ends when the client closes its connection.
            while line := await reader.readline():
                if line == STAY:
                    # The user has run ``countermand up`` after another command had started these servers.
                    self._while_used = False
        except ConnectionError:
            log.debug("client disconnected")
        finally:
            self._leases.discard(writer)
            self._restart_idle_timer()
            writer.close()

    def _restart_idle_timer(self) -> None:
        """Stop after ``IDLE_TIMEOUT`` unless a client connects before."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

        has_started = self._reply.done()
        if self._while_used and has_started and not self._leases:
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT, self._stop)

    def _make_reply(self, *, endpoints: ServerEndpoints | None = None, error: str = "") -> SupervisorReply:
        return SupervisorReply(pid=os.getpid(), logs=str(self._folder / "logs"), endpoints=endpoints, error=error)
