"""What every sandbox runs and returns: files and a command in, their outcome out.

A backend is a function ``run(files, argv, limits)``. In every sandbox, ``inside.py`` runs the command and reports its
outcome as JSON. A hostile program could forge that report, so it is checked here, and never written to a disk.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Self, cast

from pydantic import AfterValidator, ConfigDict, Field, ValidationError

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.types import FrozenModel
from countermand.tools.isolation_levels import IsolationLevel
from countermand.tools.sandbox.inside import LONGEST_PATH

INSIDE = Path(__file__).with_name("inside.py").read_text("utf-8")
"""The program that runs a job inside of a sandbox."""

PATH = "/usr/local/bin:/usr/bin:/bin"
"""Where the machine's programs are, whatever the worker's environment says."""

ACCOUNT = 99_999
"""The account of sandboxes if the worker runs as root, for which Linux enforces no limit of processes. It must have no
other processes; distributions, systemd and rootless containers all leave this number unused."""


class SandboxFailed(CountermandError):
    """A sandbox could not run a job, or the job prevented the report of its outcome."""


def _relative(path: str) -> str:
    """Accept only a path that stays inside of the job's folder."""
    # An absolute path has an empty first part.
    has_special_part = any(part in {"", ".", ".."} for part in path.split("/"))
    if has_special_part or not path.isprintable() or len(path) > LONGEST_PATH:
        raise ValueError("not a relative path, such as data/input.csv")
    return path


FilePath = Annotated[str, AfterValidator(_relative)]
"""The path of a file in a job's folder."""


class SandboxLimits(FrozenModel):
    """What a job may use. It is stopped after ``seconds``; beyond the other limits, its system calls fail."""

    seconds: float = Field(default=10, gt=0, description="Time until the job is stopped.")
    cpu_seconds: int = Field(default=10, ge=1, description="Processor time of one process.")
    memory: int = Field(default=256_000_000, ge=1, description="Bytes of address space of one process.")
    processes: int = Field(default=16, ge=8, description="Processes and threads, including up to 5 of the sandbox.")
    disk: int = Field(default=64_000_000, ge=1, description="Bytes of all files together.")
    output: int = Field(default=50_000, ge=1, description="Bytes returned of stdout, of stderr and of all files.")


class _Base64Model(FrozenModel):
    model_config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")


class SandboxJob(_Base64Model):
    """A command, and the files in its folder."""

    files: Mapping[FilePath, bytes]
    argv: Sequence[str] = Field(min_length=1)
    limits: SandboxLimits


class JobOutcome(_Base64Model):
    """The outcome of a job.

    Attributes:
        exit_code: As a shell reports it: 128 + the signal that ended the program.
        files: The files that the job created or changed.
        omitted: The number of further files: links, devices, and those beyond the limit.
    """

    exit_code: int = Field(ge=0, le=255)
    stdout: str
    stderr: str
    files: dict[FilePath, bytes]
    omitted: int = Field(ge=0)
    timed_out: bool


class SandboxResult(JobOutcome):
    """The outcome of a job, and the sandbox that it ran in."""

    backend: str
    isolation_level: IsolationLevel

    @classmethod
    def of(cls, outcome: JobOutcome, *, backend: str, isolation_level: IsolationLevel) -> Self:
        """Add the sandbox to an outcome. The backend names itself, because a job could forge anything in its report."""
        return cls(**dict(outcome), backend=backend, isolation_level=isolation_level)


Sandbox = Callable[[Mapping[str, bytes], Sequence[str], SandboxLimits], Awaitable[SandboxResult]]
"""A backend: runs a command on some files within limits. Raises ``SandboxFailed``."""


def largest_report(limits: SandboxLimits) -> int:
    """Return the maximum size in bytes of a genuine report. JSON may escape one character as six bytes."""
    # Stdout and stderr each take up to 6 times the limit, and the files up to twice. The constant is for paths.
    return 14 * limits.output + 100_000


def parse_outcome(report: bytes) -> JobOutcome:
    """Check the report from a sandbox.

    Raises:
        SandboxFailed: The text is not a report. The message quotes its end, where programs write their errors.
    """
    try:
        return JobOutcome.model_validate_json(report)
    except ValidationError as error:
        printed = as_one_line(report[-300:].decode("utf-8", "replace")) or "nothing"
        raise SandboxFailed(f"the sandbox did not report the job's outcome; it printed: {printed}") from error


async def read_report(
    command: Sequence[str | Path],
    *,
    seconds: float,
    limit: int,
    job: bytes = b"",
    environment: Mapping[str, str] | None = None,
    pass_fds: Sequence[int] = (),
) -> bytes:
    """Run a sandbox to its end, and return what it wrote, errors included.

    Args:
        command: The sandbox's program, which must end everything that runs in it when it ends.
        seconds: The time after which the sandbox is killed.
        limit: The most bytes that the sandbox may write.
        job: The sandbox's standard input.
        environment: The sandbox's environment; by default empty.
        pass_fds: Open files that the sandbox inherits.

    Raises:
        SandboxFailed: The sandbox did not start, wrote too much, or did not end in time.
    """
    as_root = os.geteuid() == 0
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            env=environment or {},
            # Pipes only: a job could open a file again through /proc, and write to it.
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            pass_fds=pass_fds,
            user=ACCOUNT if as_root else None,
            group=ACCOUNT if as_root else None,
            extra_groups=[] if as_root else None,
        )
    except OSError as error:  # for example, root without the capability to change its account
        raise SandboxFailed(f"the sandbox can't start: {error}") from error

    writer = cast("asyncio.StreamWriter", process.stdin)
    reader = cast("asyncio.StreamReader", process.stdout)
    writer.write(job)
    writer.close()

    try:
        async with asyncio.timeout(seconds):
            # This asks for one byte more than is allowed. So the normal case is that the output ends first.
            await reader.readexactly(limit + 1)
    except asyncio.IncompleteReadError as ended:
        return ended.partial
    except TimeoutError as error:
        raise SandboxFailed("the job prevented the report of its outcome, and was killed") from error
    finally:
        if not reader.at_eof():
            # The sandbox is still running: it took too long or wrote too much, or this call was cancelled.
            with suppress(ProcessLookupError):
                process.kill()
            await reader.read()  # until the last process has ended
        await process.wait()
    raise SandboxFailed(f"the job's outcome has more than {limit:,} bytes")
