"""Virtual machines where their programs are missing. Their other tests are in the system tier."""

from pathlib import Path

import pytest

from countermand.settings import Settings
from countermand.tools.builtin.run_script import BACKENDS
from countermand.tools.sandbox import microvm
from countermand.tools.sandbox.job import SandboxFailed, SandboxLimits


async def test_without_virtual_machines_no_weaker_sandbox_runs_the_script(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(microvm, "PATH", str(tmp_path))

    with pytest.raises(SandboxFailed, match="the sandbox needs qemu-system-x86_64: apt-get install qemu-system-x86"):
        await BACKENDS[Settings().sandbox]({}, ["true"], SandboxLimits())
