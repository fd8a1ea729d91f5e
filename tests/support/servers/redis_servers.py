"""Real Redis and Valkey processes that tests can suspend, kill and restart."""

import atexit
import signal
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import cache
from pathlib import Path
from typing import Self

import pytest

from countermand.cache.connection import ConnectionOptions
from countermand.runtime.embedded.endpoints import EmbeddedServerError
from countermand.runtime.embedded.programs import find_valkey
from countermand.runtime.embedded.servers import ServerPorts
from countermand.testing.servers import servers_group
from tests.support.programs import REDIS

HOST = "127.0.0.1"
PATIENT = ConnectionOptions(budget=10, connect_timeout=60)
"""For tests that don't measure latency, so that a busy machine does not fail them."""

READY = ("Ready to accept connections", "+monitor master")


@cache
def valkey_program() -> str:
    return str(find_valkey().path)


def redis_program() -> str:
    """Redis with TLS, for the system tier."""
    return str(REDIS.require())


_reservations = ExitStack()
atexit.register(_reservations.close)


def free_ports() -> ServerPorts:
    """Ports that stay reserved until this process ends.

    A port that was only found to be free can be given to any connection before its server starts, or restarts.
    """
    return _reservations.enter_context(ServerPorts().reserved())


def free_port() -> int:
    return free_ports().redis


def free_cluster_port() -> int:
    """A free port whose cluster bus port, 10,000 above it, is also free."""
    while True:
        port = free_port()
        with suppress(EmbeddedServerError, ValueError):
            _reservations.enter_context(ServerPorts(redis=port + 10_000).reserved())
            return port


class RedisServer:
    """A server process, running inside the context."""

    def __init__(
        self,
        program: str,
        folder: Path,
        options: Sequence[str] = (),
        *,
        port: int | None = None,
        config: Path | None = None,
    ) -> None:
        self.port = port or free_port()
        leading = ["--port", str(self.port), "--bind", HOST, "--save", "", "--dir", str(folder)]
        self._command = [program, *([str(config)] if config else []), *leading, *options]
        self._process: subprocess.Popen[str] | None = None

    @property
    def url(self) -> str:
        return f"redis://{HOST}:{self.port}/0"

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def start(self) -> None:
        self._process = subprocess.Popen(
            self._command,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            process_group=servers_group(),
        )
        assert self._process.stdout
        output: list[str] = []
        for line in self._process.stdout:
            output.append(line)
            if any(ready in line for ready in READY):
                return
        pytest.fail(f"{self._command[0]} did not start:\n{''.join(output)}")

    def hang(self) -> None:
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def kill(self) -> None:
        self._signal(signal.SIGKILL)
        assert self._process
        assert self._process.stdout
        self._process.wait()
        self._process.stdout.close()

    def _signal(self, number: signal.Signals) -> None:
        assert self._process
        self._process.send_signal(number)
