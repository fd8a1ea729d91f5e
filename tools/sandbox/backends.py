"""The backends that an operator can choose. None replaces another that can't run."""

from collections.abc import Mapping

from countermand.tools.sandbox import bwrap, firecracker, microvm
from countermand.tools.sandbox.job import Sandbox, SandboxName

BACKENDS: Mapping[SandboxName, Sandbox] = {
    "vm": microvm.run,
    "shared-kernel": bwrap.run,
    "firecracker": firecracker.run,
}
