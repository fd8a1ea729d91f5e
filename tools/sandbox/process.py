"""Runs the program that is a sandbox, and reads what it reports."""

import asyncio
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import cast

from countermand.tools.sandbox.job import SandboxFailed

PATH = "/usr/local/bin:/usr/bin:/bin"
"""Where the machine's programs are, whatever the worker's environment says."""

ACCOUNT = 99_999
"""The account of sandboxes if the worker runs as root, for which Linux enforces no limit of processes. It must have no
other processes; distributions, systemd and rootless containers all leave this number unused."""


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
        command: The program, which must end everything that runs in it when it ends.
        seconds: Time after which it is killed.
        limit: The most bytes that it may write.
        job: Its standard input.
        environment: Its environment; by default empty.
        pass_fds: Open files that it inherits.

    Raises:
        SandboxFailed: It did not start, wrote too much, or did not end in time.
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
    writer, reader = cast("asyncio.StreamWriter", process.stdin), cast("asyncio.StreamReader", process.stdout)
    writer.write(job)
    writer.close()
    try:
        async with asyncio.timeout(seconds):
            await reader.readexactly(limit + 1)
    except asyncio.IncompleteReadError as ended:
        return ended.partial
    except TimeoutError as error:
        raise SandboxFailed("the job prevented the report of its outcome, and was killed") from error
    finally:
        if not reader.at_eof():
            with suppress(ProcessLookupError):
                process.kill()
            await reader.read()  # until the last process has ended
        await process.wait()
    raise SandboxFailed(f"the job's outcome has more than {limit:,} bytes")
