"""Commands as real processes that start in milliseconds: they are forked from one that has imported the code."""

import asyncio
import multiprocessing
import os
import runpy
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import NamedTuple

from countermand.__main__ import main

_FORKS = multiprocessing.get_context("forkserver")
_FORKS.set_forkserver_preload(
    [
        __name__,
        "langchain.agents",
        "countermand.application.client",
        *(
            f"countermand.cli.{name}"
            for name in ("main", "commands.chat.command", "commands.batch.running", "commands.worker")
        ),
    ]
)


class Launch(NamedTuple):
    """A command with its standard input, working folder, variables and process group.

    The arguments are those of ``countermand``, or of ``script`` if that names a Python file.
    """

    arguments: Sequence[str]
    piped: bytes
    folder: Path
    environment: Mapping[str, str]
    group: int
    script: str | None = None


class Forked:
    """A forked command, with the interface of ``asyncio.subprocess.Process``."""

    def __init__(self, process: BaseProcess, stdout: asyncio.StreamReader, stderr: asyncio.StreamReader) -> None:
        assert process.pid
        self.pid, self.stdout, self.stderr = process.pid, stdout, stderr
        self.returncode: int | None = None
        self._ended = asyncio.Event()
        # A copy, because multiprocessing may close its own when it starts another process.
        sentinel = os.dup(process.sentinel)
        asyncio.get_running_loop().add_reader(sentinel, self._reap, process, sentinel)

    def _reap(self, process: BaseProcess, sentinel: int) -> None:
        asyncio.get_running_loop().remove_reader(sentinel)
        os.close(sentinel)
        self.returncode = process.exitcode
        self._ended.set()

    async def wait(self) -> int:
        await self._ended.wait()
        assert self.returncode is not None
        return self.returncode

    async def communicate(self) -> tuple[bytes, bytes]:
        out, err, _ = await asyncio.gather(self.stdout.read(), self.stderr.read(), self.wait())
        return out, err

    def send_signal(self, number: int) -> None:
        if self.returncode is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


async def fork_command(launch: Launch) -> Forked:
    """Start ``countermand`` or a script in a new process."""
    (out, child_out), (err, child_err) = _FORKS.Pipe(duplex=False), _FORKS.Pipe(duplex=False)
    with child_out, child_err:
        process = _FORKS.Process(target=_run, args=(launch, (child_out, child_err)), daemon=True)
        process.start()
    with out, err:
        return Forked(process, await _reader(out.fileno()), await _reader(err.fileno()))


async def _reader(descriptor: int) -> asyncio.StreamReader:
    reader, pipe = asyncio.StreamReader(), os.fdopen(os.dup(descriptor), "rb")
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), pipe)
    return reader


def _run(launch: Launch, outputs: Sequence[Connection]) -> None:
    """Become what ``python -m countermand`` or ``python script.py`` would be."""
    arguments, piped, folder, environment, group, script = launch
    os.setpgid(0, group)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    assert os.write(writing, piped) == len(piped), "the input must fit into a pipe"
    os.close(writing)
    os.dup2(reading, 0)
    sys.stdin = os.fdopen(0, closefd=False)
    for number, output in enumerate(outputs, start=1):
        os.dup2(output.fileno(), number)
        output.close()
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None
    sys.path[:0] = [str(folder), *filter(None, environment.get("PYTHONPATH", "").split(os.pathsep))]
    sys.argv = [script or "countermand", *arguments]
    if script is None:
        main()
    else:
        sys.path[0] = str((folder / script).parent)
        runpy.run_path(script, run_name="__main__")
