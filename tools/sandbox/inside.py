"""Runs one job inside of a sandbox: reads it from stdin as JSON, and writes its outcome to stdout (see ``job.py``).

The sandbox's own Python runs this text, so it imports nothing but the standard library. This program has no rights that
the job does not have.
"""

import base64
import json
import os
import resource
import signal
import subprocess
import sys
import threading
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, cast

FOLDER = Path("/tmp/job")  # noqa: S108 - the sandbox's own /tmp
MAX_FILES = 100
LONGEST_PATH = 200
ENVIRONMENT = {"PATH": "/usr/local/bin:/usr/bin:/bin", "HOME": str(FOLDER), "LANG": "C.UTF-8"}


class BoundedPipeReader(threading.Thread):
    """Reads a pipe to its end, so that its writer never waits, and keeps the beginning."""

    def __init__(self, pipe: IO[bytes] | None, limit: int) -> None:
        super().__init__()
        self.pipe = cast("IO[bytes]", pipe)
        self.limit = limit
        self.kept = b""
        self.size = 0
        self.start()

    def run(self) -> None:
        """Read until the pipe is closed. This runs in the thread."""
        while chunk := os.read(self.pipe.fileno(), 65536):
            room = self.limit - len(self.kept)
            self.kept += chunk[:room]
            self.size += len(chunk)

    def text(self) -> str:
        """Wait for the end, and return what was kept."""
        self.join()
        text = self.kept.decode("utf-8", "replace")
        if self.size > self.limit:
            text += f"\n(cut: it had {self.size:,} bytes)"
        return text


def run(job: dict[str, Any]) -> dict[str, Any]:
    """Run a job, as in ``job.py``, in the empty ``FOLDER``."""
    limits = job["limits"]
    given = {name: base64.urlsafe_b64decode(content) for name, content in job["files"].items()}
    for name, content in given.items():
        (FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (FOLDER / name).write_bytes(content)

    process = start_program(job)
    stdout = BoundedPipeReader(process.stdout, limits["output"])
    stderr = BoundedPipeReader(process.stderr, limits["output"])
    timed_out = False
    try:
        exit_code = process.wait(limits["seconds"])
    except subprocess.TimeoutExpired:
        exit_code = -signal.SIGKILL
        timed_out = True
    # A daemon of the program could otherwise keep the pipes open, and change files while they are read.
    end_all_processes()

    files, omitted = changed_files(FOLDER, given, limits["output"])
    return {
        # Python reports the end by a signal as its negative number, and a shell as 128 plus that number.
        "exit_code": exit_code if exit_code >= 0 else 128 - exit_code,
        "stdout": stdout.text(),
        "stderr": stderr.text(),
        "files": files,
        "omitted": omitted,
        "timed_out": timed_out,
    }


def start_program(job: dict[str, Any]) -> subprocess.Popen[bytes]:
    """Start a job's program within its limits."""
    limits = job["limits"]

    def apply_limits() -> None:
        maximums = {
            resource.RLIMIT_CPU: limits["cpu_seconds"],
            resource.RLIMIT_AS: limits["memory"],
            resource.RLIMIT_NPROC: limits["processes"],
            resource.RLIMIT_FSIZE: limits["disk"],
            resource.RLIMIT_NOFILE: 256,
            resource.RLIMIT_CORE: 0,
        }
        for kind, maximum in maximums.items():
            # The hard limit is set too, so that the program can't raise the soft one.
            resource.setrlimit(kind, (maximum, maximum))

    return subprocess.Popen(  # noqa: S603 - that is what the sandbox is for
        job["argv"],
        cwd=FOLDER,
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        preexec_fn=apply_limits,  # noqa: PLW1509 - there are no other threads yet
    )


def end_all_processes() -> None:
    """End every process of the sandbox but this one, also those that left the program's process group."""
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


def changed_files(root: Path, given: dict[str, bytes], limit: int) -> tuple[dict[str, str], int]:
    """Collect the files that the job created or changed, up to ``limit`` bytes together.

    Returns:
        The contents in base64 by path, and the number of further files that can't be returned.
    """
    files: dict[str, str] = {}
    omitted = 0
    bytes_left = limit
    for folder, subfolders, file_names in os.walk(root):
        if len(folder) > len(str(root)) + LONGEST_PATH:
            # Descend no further: thousands of nested folders would exceed Python's recursion limit.
            omitted += len(subfolders)
            subfolders.clear()

        for file_name in file_names:
            path = Path(folder, file_name)
            name = str(path.relative_to(root))
            if not is_readable_file(path):
                omitted += 1
                continue

            size = path.stat().st_size
            is_unchanged = name in given and size == len(given[name]) and path.read_bytes() == given[name]
            if is_unchanged:
                continue

            has_room = size <= bytes_left and len(files) < MAX_FILES
            has_valid_name = len(name) <= LONGEST_PATH and name.isprintable()
            if has_room and has_valid_name:
                files[name] = base64.urlsafe_b64encode(path.read_bytes()).decode()
                bytes_left -= size
            else:
                omitted += 1
    return files, omitted


def is_readable_file(path: Path) -> bool:
    """Whether a path is an ordinary file that can be read. A link could lead anywhere, and a pipe could block."""
    return not path.is_symlink() and path.is_file() and os.access(path, os.R_OK)


if __name__ == "__main__":
    FOLDER.mkdir()
    outcome = run(json.load(sys.stdin))
    sys.stdout.buffer.write(json.dumps(outcome, ensure_ascii=False).encode())
