"""``run_script``: an agent's real Python, which has effects only by what the agent does with its output."""

import pytest

from countermand import ToolRefused
from countermand.tools.builtin.run_script import Script, run_script
from tests.support.script_calls import CALL


async def test_without_a_sandbox_scripts_are_refused() -> None:
    with pytest.raises(ToolRefused, match="has no sandbox for scripts"):
        await run_script.forward(CALL, Script(language="shell", source="true"))
