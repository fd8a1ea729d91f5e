"""Running an embedded server as a process: start, health check, stop."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from countermand.runtime.embedded.errors import EmbeddedError

START_DEADLINE = 180.0
STOP_DEADLINE = 5.0
"""Seconds until a server must be healthy, and until a server that does not stop is killed."""


_WATCHDOG = str(Path(__file__).with_name("watchdog.py"))


@dataclass(eq=False)
class Server:
    """A server and its process.

    Attributes:
        name: The name in messages.
        command: Program and arguments.
        healthy: Returns whether the server responds. An exception means that it does not yet.
        log: The file for its output.
        environment: Variables in addition to those of this process.
    """

    name: str
    command: list[str]
    healthy: Callable[[], Awaitable[bool]]
    log: Path
    environment: dict[str, str] = field(default_factory=dict[str, str])
    process: asyncio.subprocess.Process | None = None
    log_start: int = 0

    async def start(self, group: int) -> None:
        """Start the server in a process group.

        Raises:
            EmbeddedError: The program is not installed.
        """
        with self.log.open("ab") as log:
            self.log_start = log.tell()
            try:
                self.process = await asyncio.create_subprocess_exec(
                    *self.command,
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    env={**_clean_environment(), **self.environment},
                    process_group=group,
                )
            except FileNotFoundError as error:
                raise EmbeddedError(f"{self.name} can't start: install {self.command[0]}") from error

    async def wait_healthy(self) -> None:
        """Wait until the server is healthy.

        Raises:
            EmbeddedError: It exited or does not respond.
        """
        deadline = asyncio.get_running_loop().time() + START_DEADLINE
        while asyncio.get_running_loop().time() < deadline:
            if self.process is None or self.process.returncode is not None:
                last = self.output().strip().splitlines()[-1:] or ["no output"]
                raise EmbeddedError(f"{self.name} exited on start: {last[0][:300]} (log: {self.log})")
            with suppress(Exception):
                if await self.healthy():
                    return
            await asyncio.sleep(0.03)
        raise EmbeddedError(f"{self.name} did not respond within {START_DEADLINE:.0f} s (log: {self.log})")

    async def stop(self) -> None:
        """Stop the server; kill it if it does not stop in time."""
        process = self.process
        if process is None or process.returncode is not None:
            return
        process.terminate()
        try:
            await asyncio.wait_for(process.wait(), STOP_DEADLINE)
        except TimeoutError:
            process.kill()
            await process.wait()

    def output(self) -> str:
        """The output since the last start."""
        with self.log.open("rb") as log:
            log.seek(self.log_start)
            return log.read().decode(errors="replace")


@contextmanager
def watched_group(*inherited: int) -> Generator[int]:
    """A process group for servers that ends with this process, even if this process is killed.

    Linux has ``PR_SET_PDEATHSIG`` for this purpose, but it acts when the starting thread ends, and other systems have
    no equivalent.

    Args:
        inherited: File descriptors that remain open until the watchdog has ended.
    """
    # Run as a file: it needs nothing of the package, which takes a second to load.
    with subprocess.Popen(  # noqa: S603 - our own file
        [sys.executable, "-IS", _WATCHDOG],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        process_group=0,
        pass_fds=inherited,
    ) as watchdog:
        try:
            yield watchdog.pid
        finally:
            # This also ends processes that the servers started.
            os.killpg(watchdog.pid, signal.SIGKILL)


@asynccontextmanager
async def run_servers(*servers: Server) -> AsyncGenerator[int]:
    """Run servers in a watched process group until the context exits; yields the group's id once all are healthy.

    Raises:
        EmbeddedError: A server exited or does not respond.
    """
    with watched_group() as group:
        async with AsyncExitStack() as stack:
            for server in servers:
                stack.push_async_callback(server.stop)
                await server.start(group)
            for server in servers:
                await server.wait_healthy()
            yield group


def _clean_environment() -> dict[str, str]:
    """This process's environment without Temporal's standard settings, which are for another server."""
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TEMPORAL_")}
    return {**kept, "TEMPORAL_CONFIG_FILE": os.devnull}
