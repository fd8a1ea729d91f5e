"""The backend ``qemu-microvm``: a virtual machine for each job, with a kernel of its own.

The machine has a processor, memory and a serial line, over which it reports the outcome: no network card and no disk.
"""

import os
import shutil
import subprocess
from asyncio import to_thread
from collections.abc import Iterator, Mapping, Sequence
from functools import cache
from pathlib import Path

from countermand.tools.sandbox.job import (
    ACCOUNT,
    INSIDE,
    PATH,
    Job,
    Limits,
    SandboxFailed,
    SandboxResult,
    largest_report,
    parse_outcome,
    read_report,
)

GRACE = 40.0
"""Seconds beyond a job's own limit after which the machine is killed. Without KVM, it needs some to start."""

PROBE = 5.0
"""Seconds in which a machine has to start with KVM. A device /dev/kvm does not mean that it does."""

_accelerators: list[str] = []
"""The accelerator that works here, once it is known."""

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


async def run(files: Mapping[str, bytes], argv: Sequence[str], limits: Limits) -> SandboxResult:
    """Run a command in a virtual machine of its own.

    Raises:
        SandboxFailed: The machine could not start, or the job prevented the report of its outcome.
    """
    job = Job(files=files, argv=argv, limits=limits)
    if not _accelerators:
        _accelerators.append("kvm" if await _has_kvm() else "tcg")
    report = await _boot(job, _accelerators[0], limits.seconds + GRACE)
    return SandboxResult(**dict(parse_outcome(report)), backend="qemu-microvm", isolation_level="vm")


async def _has_kvm() -> bool:
    try:
        parse_outcome(await _boot(Job(files={}, argv=["true"], limits=Limits()), "kvm", PROBE))
    except SandboxFailed:
        return False
    return True


async def _boot(job: Job, accelerator: str, seconds: float) -> bytes:
    """Start a machine, and return what it reports before it stops."""
    qemu, busybox, python = map(find_program, ("qemu-system-x86_64", "busybox", "python3"))
    system = await to_thread(initial_file_system, job.model_dump_json().encode(), python, busybox)
    memory = job.limits.memory + job.limits.disk + 4 * len(system)
    # Both are passed as open files, since QEMU's account may have no access to their folders.
    with _find_kernel().open("rb") as kernel, os.fdopen(os.memfd_create("system"), "wb") as file:
        file.write(system)
        file.flush()
        command = (
            *("setpriv", "--pdeathsig", "KILL", qemu, "-M", "microvm,acpi=off", "-accel", accelerator, "-cpu", "max"),
            *("-m", f"{memory // 2**20}M", "-nodefaults", "-no-user-config", "-no-reboot", "-display", "none"),
            *("-sandbox", "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"),
            *("-serial", "stdio"),
            *("-kernel", f"/proc/self/fd/{kernel.fileno()}", "-initrd", f"/proc/self/fd/{file.fileno()}"),
            *("-append", f"quiet panic=-1 reboot=t disk={job.limits.disk}"),
        )
        return await read_report(
            command,
            seconds=seconds,
            limit=largest_report(job.limits),
            environment={"PATH": PATH},
            pass_fds=(kernel.fileno(), file.fileno()),
        )


def find_program(program: str) -> Path:
    """The path of a program of this machine.

    Raises:
        SandboxFailed: It is missing.
    """
    path = shutil.which(program, path=PATH)
    if path is None:
        raise SandboxFailed(
            f"the sandbox needs {program}: apt-get install qemu-system-x86 busybox-static, or for development set "
            "COUNTERMAND_SANDBOX=shared-kernel (docs/guides/agents.md)"
        )
    return Path(path)


def _find_kernel() -> Path:
    configured = os.environ.get("COUNTERMAND_SANDBOX_KERNEL")
    kernels = [Path(configured)] if configured else sorted(Path("/boot").glob("vmlinuz-*-cloud-amd64"))
    if not kernels or not os.access(kernels[-1], os.R_OK):
        raise SandboxFailed(
            f"the sandbox can't read a Linux kernel at {configured or '/boot'}: unpack Debian's cloud kernel, "
            "and set COUNTERMAND_SANDBOX_KERNEL to its vmlinuz file (docs/guides/agents.md)"
        )
    return kernels[-1]


# The system of a virtual machine: Linux's initial file system, with this machine's Python and busybox, and a job.


def initial_file_system(job: bytes, python: Path, busybox: Path) -> bytes:
    """Build the initramfs (about 40 MB) with Python, busybox and the job. The first call takes a second."""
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
    """Encode a file as a cpio ``newc`` entry (Linux: driver-api/early-userspace/buffer-format)."""
    path = str(file).lstrip("/").encode() + b"\0"
    fields = (0, mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(path), 0)
    header = b"070701" + b"".join(b"%08X" % field for field in fields) + path
    return _padded(header) + _padded(content)


def _padded(part: bytes) -> bytes:
    return part + b"\0" * (-len(part) % 4)
