"""The filter that keeps system calls from programs in a sandbox which shares the machine's kernel."""

import errno
import os
import socket
from collections.abc import Generator
from contextlib import contextmanager

from countermand._extras import install_command
from countermand.tools.sandbox.job import SandboxFailed

REFUSED = (
    # Not bound by the limit of memory.
    "memfd_create", "memfd_secret", "mq_open", "msgget", "semget", "shmget",
    # Not separated by namespaces.
    "add_key", "keyctl", "request_key",
    # Large parts of the kernel that scripts don't need, and that had many weaknesses.
    "bpf", "io_uring_setup", "perf_event_open", "process_vm_readv", "process_vm_writev", "ptrace", "userfaultfd",
)  # fmt: skip

FAMILIES = (socket.AF_UNIX, socket.AF_INET, socket.AF_INET6)
"""The sockets that a network namespace separates. Others, such as AF_VSOCK, reach the host of a virtual machine."""


@contextmanager
def system_call_filter() -> Generator[int]:
    """A compiled seccomp filter, as a file descriptor.

    Raises:
        SandboxFailed: The machine has no libseccomp.
    """
    try:
        from pyseccomp import (  # noqa: PLC0415 - an extra  # pyright: ignore[reportMissingTypeStubs]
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
    for family in set(range(max(FAMILIES))) - set(FAMILIES):
        rules.add_rule(ERRNO(errno.EAFNOSUPPORT), "socket", Arg(0, EQ, family))
    rules.add_rule(ERRNO(errno.EAFNOSUPPORT), "socket", Arg(0, GT, max(FAMILIES)))
    with os.fdopen(os.memfd_create("filter"), "w+b") as file:
        rules.export_bpf(file)
        file.seek(0)
        yield file.fileno()
