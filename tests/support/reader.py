"""Follows a page of the documentation as its reader would: saves its files, types its commands, compares the output.

``tests/unit/docs/blocks.py`` describes the blocks. Each command has a shell of its own, but ``export`` lasts. A command
that ends with ``&`` runs until the end of the page, and the reader continues once it has printed what the page shows.
"""

import asyncio
import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from countermand.cli.terminal.console import ERROR, USAGE
from countermand.testing.servers import DEADLINE, servers_group
from tests.support.commands import Commands, Process
from tests.support.forked import Launch, fork_command
from tests.unit.docs.blocks import ROOT, Command, blocks_of

ANY_TEXT = "…"

_SINGLE_QUOTED = re.compile(r"'[^']*'")
_SHELL_SYNTAX = re.compile(r"[|;&<>$`*]")
_PRINT_VARIABLES = "python -ISc 'import json, os; print(json.dumps(dict(os.environ)))'"


def matches(shown: str, printed: str) -> bool:
    """Whether a page shows this whole output, however its lines are wrapped."""
    parts = (re.escape(" ".join(part.split())) for part in shown.split(ANY_TEXT))
    return re.fullmatch(".*".join(parts), " ".join(printed.split())) is not None


@dataclass
class Reader:
    """A terminal in a folder.

    Attributes:
        folder: Where files are saved, and commands run.
        variables: The environment of the commands.
        background: Stops the commands that are still running.
        cold: Start a new interpreter for each command. That takes three seconds more than a fork.
    """

    folder: Path
    variables: dict[str, str]
    background: AsyncExitStack
    cold: bool

    async def follow(self, page: Path) -> None:
        for block in blocks_of(page):
            if block.file_name:
                self.save(block.file_name, block.text)
            for command in block.commands:
                await self.type(command)

    def save(self, name: str, text: str) -> None:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")

    async def type(self, command: Command) -> None:
        if command.line.startswith("export "):
            await self._export(command)
        elif command.line.endswith(" &"):
            await self._leave_running(command)
        else:
            await self._run(command)

    async def _export(self, command: Command) -> None:
        process = await self._start(f"{command.line}\n{_PRINT_VARIABLES}")
        out, err = await process.communicate()
        assert process.returncode == 0, f"$ {command.line}\n{err.decode()}"
        self.variables = json.loads(out)

    async def _run(self, command: Command) -> None:
        """Compare the results of a command with the page. Standard error counts only if the command has failed."""
        process = await self._start(command.line)
        out, err = (output.decode() for output in await process.communicate())
        happened = f"$ {command.line}\n{out}\nstandard error:\n{err}\nexit code: {process.returncode}"

        has_failed = process.returncode in {ERROR, USAGE}
        if has_failed:
            assert command.shown.strip(f"{ANY_TEXT}\n "), f"the page does not show this failure:\n{happened}"
        printed = out + err if has_failed else out
        assert matches(command.shown, printed), f"the page shows:\n{command.shown}\nbut this happened:\n{happened}"

    async def _leave_running(self, command: Command) -> None:
        process = await self._start(command.line.removesuffix(" &"), background=True)
        output = _Output(command.shown)
        reading = asyncio.create_task(output.read(process))
        self.background.push_async_callback(_stop, process, reading)

        ready = asyncio.create_task(output.is_as_shown.wait())
        await asyncio.wait([ready, reading], timeout=DEADLINE, return_when=asyncio.FIRST_COMPLETED)
        ready.cancel()
        assert output.is_as_shown.is_set(), f"the page shows:\n{command.shown}\nbut: $ {command.line}\n{output.text}"

    async def _start(self, line: str, *, background: bool = False) -> Process:
        launch = None if self.cold else self._as_fork(line)
        if launch is not None:
            return await fork_command(launch)
        return await asyncio.create_subprocess_exec(
            "bash",
            "-c",
            # With ``exec``, the signal that stops a command reaches it and not its shell.
            f"exec env {line}" if background else line,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            cwd=self.folder,
            env=self.variables,
            process_group=servers_group(),
        )

    def _as_fork(self, line: str) -> Launch | None:
        """How to fork a plain ``countermand ...`` or ``python script.py ...``; any other command needs a shell."""
        if _SHELL_SYNTAX.search(_SINGLE_QUOTED.sub("", line)):
            return None
        match shlex.split(line, comments=True):
            case ["countermand", *arguments]:
                return Launch(arguments, b"", self.folder, self.variables, servers_group())
            case ["python", script, *arguments] if script.endswith(".py"):
                return Launch(arguments, b"", self.folder, self.variables, servers_group(), script=script)
            case _:
                return None


class _Output:
    """What a command in the background has printed so far, on both of its outputs."""

    def __init__(self, shown: str) -> None:
        self.text = ""
        self.is_as_shown = asyncio.Event()
        self._awaited = ANY_TEXT + shown + ANY_TEXT
        if not shown.strip():
            self.is_as_shown.set()

    async def read(self, process: Process) -> None:
        await asyncio.gather(self._read(process.stdout), self._read(process.stderr))

    async def _read(self, stream: asyncio.StreamReader | None) -> None:
        assert stream is not None
        while line := await stream.readline():
            self.text += line.decode()
            if not self.is_as_shown.is_set() and matches(self._awaited, self.text):
                self.is_as_shown.set()


async def _stop(process: Process, reading: asyncio.Task[None]) -> None:
    if process.returncode is None:
        process.terminate()
    await process.wait()
    reading.cancel()


@asynccontextmanager
async def reader_of(page: Path, scratch: Path, servers: dict[str, str], *, cold: bool) -> AsyncGenerator[Reader]:
    """A reader in a copy of an example's folder, or for any other page in a folder that has at most ``examples``.

    Args:
        page: The page that the reader is going to follow.
        scratch: An empty folder.
        servers: The variables that name the servers. Without any, commands start the embedded ones.
        cold: See ``Reader``.
    """
    folder = scratch / "project"
    if page.is_relative_to(ROOT / "examples"):
        shutil.copytree(page.parent, folder)
    else:
        folder.mkdir()
        # Only where the page needs them, because a reader's plain ``pytest`` would collect their tests.
        if any("examples/" in block.text for block in blocks_of(page)):
            (folder / "examples").symlink_to(ROOT / "examples")

    terminal = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "COLUMNS": "110",
        "PYTHONUNBUFFERED": "1",
    }
    commands = Commands(scratch / "state", servers | terminal)
    async with AsyncExitStack() as background:
        background.push_async_callback(commands.run, "down")
        yield Reader(folder, commands.variables(), background, cold)
