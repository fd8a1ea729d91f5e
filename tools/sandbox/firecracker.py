"""The backend ``firecracker``: the virtual machine of ``microvm.py``, started by Firecracker. UNVERIFIED: never booted.

Where it was written, there is neither Firecracker nor KVM, so only its configuration and the check of its files are
tested. It does not use Firecracker's jailer, which needs root.
"""

import json
import os
from asyncio import to_thread
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path

from countermand.tools.sandbox.job import (
    PATH,
    Job,
    Limits,
    SandboxFailed,
    SandboxResult,
    largest_report,
    parse_outcome,
    read_report,
)
from countermand.tools.sandbox.microvm import GRACE, find_program, initial_file_system

PINS = Path("/etc/countermand/firecracker.sha256")
"""Names Firecracker's program and an uncompressed Linux kernel, with their SHA-256, as ``sha256sum`` writes them."""


async def run(files: Mapping[str, bytes], argv: Sequence[str], limits: Limits) -> SandboxResult:
    """Run a command in a virtual machine of its own.

    Raises:
        SandboxFailed: A file is not the pinned one, the machine could not start, or the job prevented the report of its
            outcome.
    """
    job = Job(files=files, argv=argv, limits=limits)
    program, kernel = await to_thread(pinned_files)
    python, busybox = find_program("python3"), find_program("busybox")
    system = await to_thread(initial_file_system, job.model_dump_json().encode(), python, busybox)
    with os.fdopen(os.memfd_create("system"), "wb") as archive, os.fdopen(os.memfd_create("machine"), "w") as machine:
        archive.write(system)
        archive.flush()
        json.dump(configuration(kernel, f"/proc/self/fd/{archive.fileno()}", len(system), limits), machine)
        machine.flush()
        command = (
            *("setpriv", "--pdeathsig", "KILL", program, "--no-api", "--level", "Error"),
            *("--config-file", f"/proc/self/fd/{machine.fileno()}"),
        )
        try:
            report = await read_report(
                command,
                seconds=limits.seconds + GRACE,
                limit=largest_report(limits),
                environment={"PATH": PATH},
                pass_fds=(archive.fileno(), machine.fileno()),
            )
            outcome = parse_outcome(report)
        except SandboxFailed as error:
            raise SandboxFailed(f"{error} (COUNTERMAND_SANDBOX=firecracker is unverified: vm is tested)") from error
    return SandboxResult(**dict(outcome), backend="firecracker", isolation_level="vm")


def pinned_files() -> tuple[Path, Path]:
    """Firecracker's program and the kernel, both as the operator pinned them.

    Raises:
        SandboxFailed: A file is missing, or is not the pinned one.
    """
    try:
        pins = [line.split(maxsplit=1) for line in PINS.read_text("utf-8").splitlines()]
        (program_pin, program), (kernel_pin, kernel) = pins
        for pin, path in ((program_pin, program), (kernel_pin, kernel)):
            if sha256(Path(path).read_bytes()).hexdigest() != pin:
                raise SandboxFailed(f"{path} does not have the SHA-256 in {PINS}: restore it, or pin the new one")
    except (OSError, ValueError) as error:
        raise SandboxFailed(
            f"the sandbox firecracker needs two files and their pins ({error}): "
            f"sha256sum /path/to/firecracker /path/to/vmlinux >{PINS}"
        ) from error
    return Path(program), Path(kernel)


def configuration(kernel: Path, system: str, size: int, limits: Limits) -> dict[str, object]:
    """The machine as Firecracker's ``--config-file`` describes it: without a disk or a network card.

    Args:
        kernel: An uncompressed Linux kernel.
        system: The path of the initial file system.
        size: Its size in bytes.
        limits: The job's limits.
    """
    return {
        "boot-source": {
            "kernel_image_path": str(kernel),
            "initrd_path": system,
            "boot_args": f"quiet panic=-1 reboot=k pci=off disk={limits.disk}",
        },
        "drives": [],
        "machine-config": {"vcpu_count": 1, "mem_size_mib": (limits.memory + limits.disk + 4 * size) // 2**20},
    }
