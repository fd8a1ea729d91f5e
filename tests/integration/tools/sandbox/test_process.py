"""A sandbox that can't start."""

import pytest

from countermand.tools.sandbox.job import SandboxFailed, read_report


async def test_a_sandbox_that_cannot_start_is_named() -> None:
    with pytest.raises(SandboxFailed, match=r"the sandbox can't start: .*/missing"):
        await read_report(["/missing"], seconds=1, limit=1)
