"""The backend ``qemu-microvm``: a virtual machine for each job, with a kernel of its own.

The machine has a processor, memory and a serial line, over which it reports the outcome: no network card and no disk.
"""

import os
import shutil
from asyncio import to_thread
from collections.abc import Mapping, Sequence
from pathlib import Path

from countermand.tools.sandbox.guest import initial_file_system
from countermand.tools.sandbox.job import Job, Limits, SandboxFailed, SandboxResult, largest_report, parse_outcome
from countermand.tools.sandbox.process import PATH, read_report

GRACE = 40.0
"""Seconds beyond a job's own limit after which the machine is killed. Without KVM, it needs some to start."""

HOW = "apt-get install qemu-system-x86 busybox-static, or for development set COUNTERMAND_SANDBOX=shared-kernel"
"""How to get a sandbox if the programs of this one are missing."""

PROBE = 5.0
"""Seconds in which a machine has to start with KVM. A device /dev/kvm does not mean that it does."""

_accelerators: list[str] = []
"""The accelerator that works here, once it is known."""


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
        raise SandboxFailed(f"the sandbox needs {program}: {HOW}")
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
