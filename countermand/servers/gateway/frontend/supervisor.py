"""Keeps a gateway's worker running, and linked to this process."""

import asyncio
import os
import subprocess
import sys
import uuid
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from countermand.runtime.approver import options_of
from countermand.runtime.embedded.state_folder import make_folder, supervisor_pid
from countermand.saga.model.errors import CountermandError, ToolRefused
from countermand.saga.model.types import JsonObject, SagaOptions
from countermand.servers.gateway.backend.worker import folder_of
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.link import CallProgress, Catalogue, Passed, follow, pass_through
from countermand.servers.gateway.recorded import CATALOGUE
from countermand.settings import Settings

_DEADLINE = 180.0
"""Seconds until a worker must serve its tools. It may first start Temporal and the foreign servers."""

_HANDSHAKE = 15.0
"""Seconds that the very first client waits for instructions. Clients commonly give up after 30."""

_RETRY_AFTER = 0.05
_OTHER_CONFIG_RETRY = 1.0


class WorkerFailed(CountermandError):
    """The gateway's worker does not start; the message says why."""


class WorkerSupervisor:
    """Starts the worker if none runs, also when it was killed, and receives its messages.

    Args:
        config: The gateway.
        path: Its file.
        settings: Where the worker runs.
        changed: Called when the tools change.
    """

    def __init__(self, config: GatewayConfig, path: Path, settings: Settings, changed: Callable[[], None]) -> None:
        self.gateway = f"{config.name}-{uuid.uuid4().hex[:12]}"
        self.catalogue = Catalogue(config=config.digest)
        self.progress: dict[str, Callable[[CallProgress], None]] = {}
        self._config, self._path, self._settings, self._changed = config, path.resolve(), settings, changed
        self._folder = folder_of(settings, config)
        self._log = self._folder / "logs" / "worker.log"
        self._ready = asyncio.Event()
        self._other_config = False
        self._process: subprocess.Popen[bytes] | None = None

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Keep the worker running inside the context, which begins when the worker serves.

        Raises:
            WorkerFailed: It does not start.
        """
        make_folder(self._settings.state_folder)
        make_folder(self._folder)
        keeping = asyncio.create_task(self._keep())
        ready = asyncio.create_task(self._ready.wait())
        try:
            await asyncio.wait({keeping, ready}, timeout=_DEADLINE, return_when=asyncio.FIRST_COMPLETED)
            if keeping.done():
                await keeping
            if self._other_config:
                raise WorkerFailed(
                    f"the gateway {self._config.name!r} runs with another configuration: close its other clients first"
                )
            if not ready.done():
                raise WorkerFailed(f"the gateway's worker does not respond: see {self._log}")
            yield
        finally:
            for task in (keeping, ready):
                task.cancel()
                with suppress(asyncio.CancelledError, WorkerFailed):
                    await task

    async def pass_through(self, passed: Passed) -> JsonObject:
        """Pass a request that only reads to a server, and return its result as on the wire.

        Raises:
            ToolRefused: There is none; the message says why.
        """
        reply = await pass_through(self._folder, passed)
        if reply.error:
            raise ToolRefused(reply.error)
        return reply.result

    async def instructions(self) -> str:
        """The servers' instructions. A handshake can't wait long for them, so those of the last run come first."""
        last = self._folder / CATALOGUE
        if not self._ready.is_set() and last.exists():
            return Catalogue.model_validate_json(last.read_bytes()).instructions
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ready.wait(), _HANDSHAKE)
        return self.catalogue.instructions

    @property
    def options(self) -> SagaOptions:
        """How the gateway's sagas run."""
        return options_of(self._settings)

    async def _keep(self) -> None:
        while True:
            with suppress(OSError):
                await follow(self._folder, self.gateway, self._receive)
            if self._other_config:
                # That worker stops soon after its last client.
                await asyncio.sleep(_OTHER_CONFIG_RETRY)
            elif supervisor_pid(self._folder) is None:
                self._start_worker()
            await asyncio.sleep(_RETRY_AFTER)

    def _receive(self, message: Catalogue | CallProgress) -> None:
        if isinstance(message, CallProgress):
            if message.request in self.progress:
                self.progress[message.request](message)
            return
        self._other_config = message.config != self._config.digest
        if self._other_config:
            raise ConnectionAbortedError("the worker uses another configuration")
        if message != self.catalogue:
            self.catalogue = message
            if self._ready.is_set():
                self._changed()
        self._ready.set()

    def _start_worker(self) -> None:
        """Start a worker that outlives this process, to undo what it leaves behind."""
        if self._process is not None:
            code = self._process.poll()
            if code is None:
                return
            if code and not self._ready.is_set():
                last = self._log.read_text("utf-8", "replace").strip().splitlines()[-1:] or ["no output"]
                raise WorkerFailed(last[0].removeprefix("error: "))
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(  # noqa: S603 - this program, with a path that the user gave
                [sys.executable, "-m", "countermand", "gateway", "worker", str(self._path), "--while-used"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                env={**os.environ, **self._settings.environment},
            )
