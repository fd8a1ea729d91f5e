"""The backend ``bwrap``: Linux namespaces, made by bubblewrap. Needs no root, and starts in milliseconds.

The job shares the machine's kernel, and could exploit it. Use this for development, and for models that you trust.
"""

import errno
import shutil
import socket
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from tempfile import TemporaryFile

from countermand._imports import install_command
from countermand.tools.sandbox.job import (
    INSIDE,
    PATH,
    SandboxFailed,
    SandboxJob,
    SandboxLimits,
    SandboxResult,
    largest_report,
    parse_outcome,
    read_report,
)

GRACE = 5.0
"""Seconds beyond a job's own limit after which the whole sandbox is killed."""

SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/alternatives", "/etc/ld.so.cache")
"""What a job can read of the machine: its programs."""

REFUSED = (
    # Not bound by the limit of memory.
    "memfd_create", "memfd_secret", "mq_open", "msgget", "semget", "shmget",
    # Not separated by namespaces.
    "add_key", "keyctl", "request_key",
    # Large parts of the kernel that scripts don't need, and that had many vulnerabilities.
    "bpf", "io_uring_setup", "perf_event_open", "process_vm_readv", "process_vm_writev", "ptrace", "userfaultfd",
)  # fmt: skip

FAMILIES = (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6)
"""The sockets that a network namespace separates. Others, such as AF_VSOCK, reach the host of a virtual machine."""


async def run(files: Mapping[str, bytes], argv: Sequence[str], limits: SandboxLimits) -> SandboxResult:
    """Run a command in a sandbox of its own.

    Raises:
        SandboxFailed: The sandbox could not start, or the job prevented the report of its outcome.
    """
    job = SandboxJob(files=files, argv=argv, limits=limits)
    program = shutil.which("bwrap", path=PATH)
    if program is None:
        raise SandboxFailed("the sandbox needs bubblewrap 0.8 or newer: apt-get install bubblewrap")
    with system_call_filter() as rules:
        command = [program, *_options(limits, rules), "python3", "-I", "-S", "-c", INSIDE]
        report = await read_report(
            command,
            seconds=limits.seconds + GRACE,
            limit=largest_report(limits),
            job=job.model_dump_json().encode(),
            pass_fds=(rules,),
        )
    return SandboxResult.of(parse_outcome(report), backend="bwrap", isolation_level="shared-kernel")


def _options(limits: SandboxLimits, filter_descriptor: int) -> list[str]:
    """The options with which bubblewrap builds the sandbox. It applies the mounts in this order."""
    # The job gets namespaces of its own, without a network, and can neither create more nor keep any privilege.
    options = ["--unshare-all", "--unshare-user", "--disable-userns", "--cap-drop", "ALL"]
    options += ["--seccomp", str(filter_descriptor)]
    # It ends with the worker, and sees neither the worker's terminal nor its environment.
    options += ["--die-with-parent", "--new-session", "--hostname", "sandbox", "--clearenv", "--setenv", "PATH", PATH]

    for path in SYSTEM:
        options += ["--ro-bind-try", path, path]
    options += ["--proc", "/proc", "--dev", "/dev", "--remount-ro", "/dev"]
    # Only /tmp is writable, so its size limits all files of the job together.
    options += ["--size", str(limits.disk), "--tmpfs", "/tmp", "--remount-ro", "/"]  # noqa: S108 - the sandbox's own
    return options


@contextmanager
def system_call_filter() -> Generator[int]:
    """Compile the seccomp filter that blocks dangerous system calls, and yield a file descriptor to read it from.

    Raises:
        SandboxFailed: The machine has no libseccomp.
    """
    try:
        from pyseccomp import (  # noqa: PLC0415 - an extra
            ALLOW,
            EQ,
            ERRNO,
            GT,
            Arg,
            SyscallFilter,
        )
    except ImportError as error:
        raise SandboxFailed(f"pyseccomp is missing: {install_command('sandbox')}") from error
    except RuntimeError as error:
        raise SandboxFailed(
            "libseccomp is missing: install your distribution's package, such as libseccomp2"
        ) from error

    rules = SyscallFilter(ALLOW)
    for name in REFUSED:
        rules.add_rule(ERRNO(errno.EPERM), name)

    # A rule can't say "none of FAMILIES". So each lower family gets a rule of its own, and one rule covers all higher.
    highest_allowed = max(FAMILIES)
    for family in range(highest_allowed):
        if family not in FAMILIES:
            rules.add_rule(ERRNO(errno.EAFNOSUPPORT), "socket", Arg(0, EQ, family))
    rules.add_rule(ERRNO(errno.EAFNOSUPPORT), "socket", Arg(0, GT, highest_allowed))

    with TemporaryFile() as file:
        rules.export_bpf(file)
        file.seek(0)
        yield file.fileno()
