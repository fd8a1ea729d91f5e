"""The backend ``bwrap``: Linux namespaces, made by bubblewrap. Needs no root, and starts in milliseconds.

The job shares the machine's kernel, whose weaknesses it could use: for development, and for models that you trust.
"""

import shutil
from collections.abc import Mapping, Sequence

from countermand.tools.sandbox.job import (
    INSIDE,
    Job,
    Limits,
    SandboxFailed,
    SandboxResult,
    largest_report,
    parse_outcome,
)
from countermand.tools.sandbox.process import PATH, read_report
from countermand.tools.sandbox.system_calls import system_call_filter

GRACE = 5.0
"""Seconds beyond a job's own limit after which the whole sandbox is killed."""

SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache")
"""What a job can read of the machine: its programs."""


async def run(files: Mapping[str, bytes], argv: Sequence[str], limits: Limits) -> SandboxResult:
    """Run a command in a sandbox of its own.

    Raises:
        SandboxFailed: The sandbox could not start, or the job prevented the report of its outcome.
    """
    job = Job(files=files, argv=argv, limits=limits)
    program = shutil.which("bwrap", path=PATH)
    if program is None:
        raise SandboxFailed("the sandbox needs bubblewrap 0.8 or newer: apt-get install bubblewrap")
    with system_call_filter() as rules:
        command = (
            program,
            *("--unshare-all", "--unshare-user", "--disable-userns", "--cap-drop", "ALL", "--seccomp", str(rules)),
            *("--die-with-parent", "--new-session", "--hostname", "sandbox", "--clearenv", "--setenv", "PATH", PATH),
            *(part for path in SYSTEM for part in ("--ro-bind-try", path, path)),
            *("--proc", "/proc", "--dev", "/dev", "--remount-ro", "/dev"),
            *("--size", str(limits.disk), "--tmpfs", "/tmp", "--remount-ro", "/"),  # noqa: S108 - the sandbox's own
            *("python3", "-I", "-S", "-c", INSIDE),
        )
        report = await read_report(
            command,
            seconds=limits.seconds + GRACE,
            limit=largest_report(limits),
            job=job.model_dump_json().encode(),
            pass_fds=(rules,),
        )
    return SandboxResult(**dict(parse_outcome(report)), backend="bwrap", isolation_level="shared-kernel")
