"""The backend ``firecracker``: the virtual machine of ``microvm.py``, started by Firecracker. UNVERIFIED: never booted.

Where it was written, there is neither Firecracker nor KVM, so only its configuration and the check of its files are
tested. It does not use Firecracker's jailer, which needs root.
"""

import json
from asyncio import to_thread
from collections.abc import Mapping, Sequence
from hashlib import sha256
from pathlib import Path

from countermand.tools.sandbox.job import (
    PATH,
    SandboxFailed,
    SandboxJob,
    SandboxLimits,
    SandboxResult,
    largest_report,
    parse_outcome,
    read_report,
)
from countermand.tools.sandbox.microvm import (
    DIE_WITH_PARENT,
    GRACE,
    find_program,
    guest_memory_mib,
    initial_file_system,
    unnamed_file,
)

PINS = Path("/etc/countermand/firecracker.sha256")
"""Names Firecracker's program and an uncompressed Linux kernel, with their SHA-256, as ``sha256sum`` writes them."""


async def run(files: Mapping[str, bytes], argv: Sequence[str], limits: SandboxLimits) -> SandboxResult:
    """Run a command in a virtual machine of its own.

    Raises:
        SandboxFailed: A file is not the pinned one, the machine could not start, or the job prevented the report of its
            outcome.
    """
    job = SandboxJob(files=files, argv=argv, limits=limits)
    program, kernel = await to_thread(pinned_files)
    python = find_program("python3")
    busybox = find_program("busybox")
    system = await to_thread(initial_file_system, job.model_dump_json().encode(), python, busybox)

    with (
        unnamed_file(system) as archive,
        unnamed_file(
            json.dumps(configuration(kernel, f"/proc/self/fd/{archive}", len(system), limits)).encode()
        ) as machine,
    ):
        config_file = f"/proc/self/fd/{machine}"
        command = [*DIE_WITH_PARENT, program, "--no-api", "--level", "Error", "--config-file", config_file]
        try:
            report = await read_report(
                command,
                seconds=limits.seconds + GRACE,
                limit=largest_report(limits),
                environment={"PATH": PATH},
                pass_fds=(archive, machine),
            )
            outcome = parse_outcome(report)
        except SandboxFailed as error:
            raise SandboxFailed(f"{error} (COUNTERMAND_SANDBOX=firecracker is unverified: vm is tested)") from error
    return SandboxResult.of(outcome, backend="firecracker", isolation_level="vm")


def pinned_files() -> tuple[Path, Path]:
    """Firecracker's program and the kernel, both as the operator pinned them.

    Raises:
        SandboxFailed: A file is missing, or is not the pinned one.
    """
    try:
        # Any other number of lines raises ValueError.
        program_line, kernel_line = PINS.read_text("utf-8").splitlines()
        return _pinned_file(program_line), _pinned_file(kernel_line)
    except (OSError, ValueError) as error:
        raise SandboxFailed(
            f"the sandbox firecracker needs two files and their pins ({error}): "
            f"sha256sum /path/to/firecracker /path/to/vmlinux >{PINS}"
        ) from error


def _pinned_file(line: str) -> Path:
    """Return the path in a line of ``PINS``, if the file still has the SHA-256 that the line begins with."""
    pin, path = line.split(maxsplit=1)
    if sha256(Path(path).read_bytes()).hexdigest() != pin:
        raise SandboxFailed(f"{path} does not have the SHA-256 in {PINS}: restore it, or pin the new one")
    return Path(path)


def configuration(kernel: Path, system: str, size: int, limits: SandboxLimits) -> dict[str, object]:
    """The machine as Firecracker's ``--config-file`` describes it: without a disk or a network card.

    Args:
        kernel: An uncompressed Linux kernel.
        system: The path of the initial file system.
        size: The size of the initial file system, in bytes.
        limits: The job's limits.
    """
    return {
        "boot-source": {
            "kernel_image_path": str(kernel),
            "initrd_path": system,
            "boot_args": f"quiet panic=-1 reboot=k pci=off disk={limits.disk}",
        },
        "drives": [],
        "machine-config": {"vcpu_count": 1, "mem_size_mib": guest_memory_mib(limits, size)},
    }
