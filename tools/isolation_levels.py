"""The names by which the settings choose a sandbox."""

from typing import Literal

IsolationLevel = Literal["shared-kernel", "vm"]
"""What separates a job from the machine: the kernel that both use, or a virtual machine with its own kernel."""

SandboxName = Literal[IsolationLevel, "firecracker"]
"""The sandboxes that an operator can choose: an isolation level's tested backend, or the unverified Firecracker."""
