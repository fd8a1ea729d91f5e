"""``run_script``: a model's Python or shell script, run in a sandbox of its own.

It can change nothing, so it is a read: what it finds out becomes an effect only through other tools.
"""

from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from datetime import timedelta
from typing import Literal

from pydantic import Field

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import EffectKind, FrozenModel, StepContext
from countermand.tools.isolation_levels import IsolationLevel, SandboxName
from countermand.tools.sandbox import bwrap, firecracker, microvm
from countermand.tools.sandbox.job import FilePath, Sandbox, SandboxFailed, SandboxLimits

LIMITS = SandboxLimits()

_PROGRAMS = {"python": "python3", "shell": "sh"}
_SCRIPT = ".script"

_sandbox: ContextVar[Sandbox | None] = ContextVar("sandbox", default=None)

BACKENDS: Mapping[SandboxName, Sandbox] = {
    "vm": microvm.run,
    "shared-kernel": bwrap.run,
    "firecracker": firecracker.run,
}


def run_scripts_in(sandbox: Sandbox) -> AbstractContextManager[None]:
    """Return a context manager in which a worker runs scripts in ``sandbox``. Outside it, scripts are refused."""
    return bound(_sandbox, sandbox)


class TextFile(FrozenModel):
    """A file. Not an entry of a dictionary: its name could pass for an id that a tool returned."""

    path: FilePath = Field(description="Relative to the script's folder.")
    text: str


class Script(FrozenModel):
    """A program, and the files that it reads."""

    language: Literal["python", "shell"]
    source: str = Field(min_length=1, max_length=50_000)
    files: tuple[TextFile, ...] = Field(default=(), description="Files in the script's folder.")


class ScriptOutcome(FrozenModel):
    """What a script wrote, and how it ended."""

    exit_code: int
    stdout: str
    stderr: str
    files: tuple[TextFile, ...] = Field(description="The text files that it created or changed.")
    omitted: int = Field(description="The number of other files: too large, or not UTF-8 text.")
    timed_out: bool
    isolation_level: IsolationLevel


async def _run(_call: StepContext, args: Script) -> ScriptOutcome:
    sandbox = _sandbox.get()
    if sandbox is None:
        raise ToolRefused("this worker has no sandbox for scripts: start it with 'countermand worker'")

    files = {file.path: file.text.encode() for file in args.files}
    # The script is passed as a file, so that Python's tracebacks quote its lines.
    files[_SCRIPT] = args.source.encode()
    try:
        result = await sandbox(files, [_PROGRAMS[args.language], _SCRIPT], LIMITS)
    except SandboxFailed as error:
        raise ToolRefused(str(error)) from error

    text_files = _text_files(result.files)
    binary_files = len(result.files) - len(text_files)
    return ScriptOutcome(
        exit_code=result.exit_code,
        stdout=result.stdout,
        stderr=result.stderr,
        files=tuple(text_files),
        omitted=result.omitted + binary_files,
        timed_out=result.timed_out,
        isolation_level=result.isolation_level,
    )


def _text_files(files: Mapping[str, bytes]) -> list[TextFile]:
    """Return the files that are UTF-8 text, since a model can read no others."""
    text_files: list[TextFile] = []
    for path, content in files.items():
        try:
            text = content.decode()
        except UnicodeDecodeError:
            continue
        text_files.append(TextFile(path=path, text=text))
    return text_files


run_script = ToolSpec(
    name="run_script",
    description=(
        "Run a Python or shell script on files that you give it, for example to calculate or to convert data.\n\n"
        "It has no network, can't call your tools, and is stopped after 10 seconds. "
        "Nothing of it remains but its output."
    ),
    effect=EffectKind.READ,
    args=Script,
    result=ScriptOutcome,
    forward=_run,
    approval="always",
    # The timeout leaves time for a virtual machine to start; see ``microvm.PROBE`` and ``microvm.GRACE``.
    declared_timeout=timedelta(seconds=LIMITS.seconds + 50),
)
