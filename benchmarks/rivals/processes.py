"""Runs a contender's script in its own environment, which uv creates from the versions that the script pins."""

import asyncio
import json
import os
import subprocess
import sys
from asyncio.subprocess import PIPE, Process
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from itertools import count
from pathlib import Path
from typing import cast

from pydantic import BaseModel
from uv import find_uv_bin


class ContenderError(Exception):
    """A contender's script failed in a way that it does not expect. Its order gets no verdict."""

    def __init__(self, problem: str, log: Path) -> None:
        super().__init__(f"{problem}\n{log.read_text('utf-8', errors='replace')[-2000:]}")


class Response(BaseModel):
    """A line from a contender: first the requests that it supports, then one line for each request."""

    verbs: frozenset[str] = frozenset()
    number: int = 0
    error: str = ""
    needs_person: bool = False


class Desk:
    """The running process of a contender's script; ``verbs`` are the requests that it supports."""

    def __init__(self, process: Process, log: Path, verbs: frozenset[str]) -> None:
        self.verbs = verbs
        self._process = process
        self._log = log
        self._numbers = count()
        self._asked: dict[int, asyncio.Future[bool]] = {}
        self._reading = asyncio.create_task(self._read())

    async def ask(self, verb: str, order: str) -> bool:
        """Send a request, and wait until the contender has handled it. Returns whether the order needs a person.

        Raises:
            ContenderError: It failed, or its process ended.
        """
        number = next(self._numbers)
        handled = self._asked[number] = asyncio.get_running_loop().create_future()
        requests = cast("asyncio.StreamWriter", self._process.stdin)
        requests.write(json.dumps({"number": number, "verb": verb, "order": order}).encode() + b"\n")
        return await handled

    async def kill(self) -> None:
        """Kill the process with SIGKILL, which cancels all requests."""
        while self._asked:
            self._asked.popitem()[1].cancel()
        with suppress(ProcessLookupError):
            self._process.kill()
        await self._process.wait()
        await self._reading

    async def _read(self) -> None:
        while line := await cast("asyncio.StreamReader", self._process.stdout).readline():
            response = Response.model_validate_json(line)
            asked = self._asked.pop(response.number, None)
            if asked is None or asked.cancelled():
                continue
            if response.error:
                asked.set_exception(ContenderError(response.error, self._log))
            else:
                asked.set_result(response.needs_person)
        for asked in self._asked.values():
            if not asked.cancelled():
                asked.set_exception(ContenderError("its process ended", self._log))


@cache
def interpreter(script: Path) -> str:
    """The Python of a script's environment, in uv's cache folder; without pinned versions, this project's."""
    if "# /// script" not in script.read_text("utf-8"):
        return sys.executable
    uv = find_uv_bin()
    # A contender starts anew for each fault, and Python may be set not to keep its bytecode.
    subprocess.run([uv, "sync", "--quiet", "--compile-bytecode", "--script", script], check=True)  # noqa: S603 - our own script
    lookup = subprocess.run([uv, "python", "find", "--script", script], check=True, capture_output=True, text=True)  # noqa: S603
    return lookup.stdout.strip()


async def start_desk(python: str, script: Path, folder: Path, environment: Mapping[str, str]) -> Desk:
    """Start a contender's script; ``folder`` keeps its state over restarts.

    Raises:
        ContenderError: It ended.
    """
    log = folder / "log"
    with log.open("ab") as errors:
        process = await asyncio.create_subprocess_exec(
            python, script.with_name("desk.py"), script.stem, stdin=PIPE, stdout=PIPE, stderr=errors, cwd=folder,
            env={**os.environ, **environment, "STATE_FOLDER": str(folder)},
        )  # fmt: skip
    ready = await cast("asyncio.StreamReader", process.stdout).readline()
    if not ready:
        raise ContenderError(f"{script.name} ended when it started", log)
    return Desk(process, log, Response.model_validate_json(ready).verbs)
