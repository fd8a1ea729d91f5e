"""Runs one job inside of a sandbox: reads it from stdin as JSON, and writes its outcome to stdout (see ``job.py``).

The sandbox's own Python runs this text, so it imports nothing but the standard library. It has no rights that the job
does not have.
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


class Output(threading.Thread):
    """Reads a pipe to its end, so that its writer never waits, and keeps the beginning."""

    def __init__(self, pipe: IO[bytes] | None, limit: int) -> None:
        super().__init__()
        self.pipe, self.limit, self.kept, self.size = cast("IO[bytes]", pipe), limit, b"", 0
        self.start()

    def run(self) -> None:
        """Read; in a thread of its own."""
        while chunk := os.read(self.pipe.fileno(), 65536):
            self.kept += chunk[: self.limit - len(self.kept)]
            self.size += len(chunk)

    def text(self) -> str:
        """Wait for the end, and return what was kept."""
        self.join()
        cut = f"\n(cut: it had {self.size:,} bytes)" if self.size > self.limit else ""
        return self.kept.decode("utf-8", "replace") + cut


def run(job: dict[str, Any]) -> dict[str, Any]:
    """Run a job, as in ``job.py``, in the empty ``FOLDER``."""
    limits = job["limits"]
    given = {name: base64.urlsafe_b64decode(content) for name, content in job["files"].items()}
    for name, content in given.items():
        (FOLDER / name).parent.mkdir(parents=True, exist_ok=True)
        (FOLDER / name).write_bytes(content)
    process = start_program(job)
    stdout, stderr = Output(process.stdout, limits["output"]), Output(process.stderr, limits["output"])
    try:
        exit_code, timed_out = process.wait(limits["seconds"]), False
    except subprocess.TimeoutExpired:
        exit_code, timed_out = -signal.SIGKILL, True
    end_all_processes()
    files, omitted = changed_files(FOLDER, given, limits["output"])
    return {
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

    def limit() -> None:
        for what, most in (
            (resource.RLIMIT_CPU, limits["cpu_seconds"]),
            (resource.RLIMIT_AS, limits["memory"]),
            (resource.RLIMIT_NPROC, limits["processes"]),
            (resource.RLIMIT_FSIZE, limits["disk"]),
            (resource.RLIMIT_NOFILE, 256),
            (resource.RLIMIT_CORE, 0),
        ):
            resource.setrlimit(what, (most, most))

    return subprocess.Popen(  # noqa: S603 - that is what the sandbox is for
        job["argv"],
        cwd=FOLDER,
        env=ENVIRONMENT,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        preexec_fn=limit,  # noqa: PLW1509 - there are no other threads yet
    )


def end_all_processes() -> None:
    """End every process of the sandbox but this one, also those that left the program's process group."""
    with suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


def changed_files(root: Path, given: dict[str, bytes], limit: int) -> tuple[dict[str, str], int]:
    """The files that the job created or changed, in base64, and the number of those that can't be returned."""
    files: dict[str, str] = {}
    omitted = 0
    for folder, folders, names in os.walk(root):
        if len(folder) > len(str(root)) + LONGEST_PATH:
            # Thousands of nested folders would exceed Python's recursion limit.
            omitted += len(folders)
            folders.clear()
        for path in (Path(folder, name) for name in names):
            name = str(path.relative_to(root))
            if path.is_symlink() or not path.is_file() or not os.access(path, os.R_OK):
                omitted += 1
                continue
            size = path.stat().st_size
            if name in given and size == len(given[name]) and path.read_bytes() == given[name]:
                continue
            if size > limit or len(files) == MAX_FILES or len(name) > LONGEST_PATH or not name.isprintable():
                omitted += 1
                continue
            files[name] = base64.urlsafe_b64encode(path.read_bytes()).decode()
            limit -= size
    return files, omitted


if __name__ == "__main__":
    FOLDER.mkdir()
    outcome = run(json.load(sys.stdin))
    sys.stdout.buffer.write(json.dumps(outcome, ensure_ascii=False).encode())
