"""Run the world in a separate process."""

import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from countermand.testing.servers import servers_group


@contextmanager
def world_process(*arguments: str | Path) -> Generator[tuple[subprocess.Popen[str], str]]:
    """Start the world, wait until it is ready, and yield the process and its URL; afterwards, kill it."""
    command = [sys.executable, "-m", "countermand", "world", "serve", "--port", "0", *map(str, arguments)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=servers_group()) as process:
        try:
            assert process.stdout is not None
            line = process.stdout.readline()
            assert line.startswith("world ready at http://127.0.0.1:"), line
            yield process, line.split()[3].rstrip(",")
        finally:
            process.kill()
