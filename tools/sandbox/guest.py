"""The system of a virtual machine: Linux's initial file system, with this machine's Python and busybox, and a job."""

import os
import subprocess
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from countermand.tools.sandbox.job import INSIDE
from countermand.tools.sandbox.process import ACCOUNT, PATH

UNUSED = {"site-packages", "dist-packages", "test", "idlelib", "tkinter", "turtledemo", "ensurepip", "lib2to3"}
"""Folders of Python's library that would only make the machine start later."""

INIT = """#!/bin/busybox sh
/bin/busybox mkdir -p /proc /dev /tmp
/bin/busybox --install -s /bin
/bin/chmod 755 /
export PATH=/bin
mount -t proc none /proc
mount -t devtmpfs none /dev
mount -t tmpfs -o size=$disk none /tmp
stty -F /dev/ttyS0 raw -echo
{python} -I -S /inside.py </job >/dev/ttyS0 2>&1
reboot -f
"""
"""The guest's first program. It gets the size of the disk from the kernel's command line."""

_AS_ACCOUNT = f"import os; os.setgroups([]); os.setgid({ACCOUNT}); os.setuid({ACCOUNT})\n"

_FOLDER, _PROGRAM, _LINK = 0o040755, 0o100755, 0o120777


def initial_file_system(job: bytes, python: Path, busybox: Path) -> bytes:
    """An archive for the kernel to start from; some 40 MB. The first one takes a second."""
    return _system(python, busybox) + _entry(Path("/job"), _PROGRAM, job) + _entry(Path("TRAILER!!!"), 0)


@cache
def _system(python: Path, busybox: Path) -> bytes:
    """The files that all jobs share."""
    program = python.resolve()
    library = _output(python, "-I", "-S", "-c", "import os; print(os.path.dirname(os.__file__))").strip()
    modules = list(_files_in(Path(library)))
    linked = _output("ldd", program, *(path for path in modules if path.suffix == ".so")).split()
    libraries = {Path(word) for word in linked if word.startswith("/") and not word.endswith(":")}
    files = [program, *modules, *sorted(libraries)]
    folders = {folder for file in files for folder in file.parents if folder.name} | {Path("/bin")}
    parts = [
        *(_entry(folder, _FOLDER) for folder in sorted(folders)),
        *(_entry(file, _PROGRAM, file.read_bytes()) for file in files),
        _entry(Path("/bin/busybox"), _PROGRAM, busybox.read_bytes()),
        _entry(Path("/init"), _PROGRAM, INIT.format(python=program).encode()),
        _entry(Path("/inside.py"), _PROGRAM, (_AS_ACCOUNT + INSIDE).encode()),
    ]
    if python != program:
        parts.append(_entry(python, _LINK, str(program).encode()))
    return b"".join(parts)


def _files_in(library: Path) -> Iterator[Path]:
    for folder, folders, names in os.walk(library):
        folders[:] = [name for name in folders if name not in UNUSED and not name.startswith("config-")]
        yield from (Path(folder, name) for name in names)


def _output(*command: str | Path) -> str:
    environment = {"PATH": PATH}
    return subprocess.run(command, env=environment, check=False, capture_output=True, text=True).stdout  # noqa: S603 - ours


def _entry(file: Path, mode: int, content: bytes = b"") -> bytes:
    """A file as cpio's format ``newc`` has it (Linux: driver-api/early-userspace/buffer-format)."""
    path = str(file).lstrip("/").encode() + b"\0"
    fields = (0, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(path), 0)
    header = b"070701" + b"".join(b"%08X" % field for field in fields) + path
    return _padded(header) + _padded(content)


def _padded(part: bytes) -> bytes:
    return part + b"\0" * (-len(part) % 4)
