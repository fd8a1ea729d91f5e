"""The histories of each release replay with the current code: the same commands, arguments and idempotency keys."""

from pathlib import Path
from typing import cast

from countermand import CountermandPlugin, Toolset
from countermand.tools.builtin.toolset import BUILTIN
from tests.integration.compatibility.long_sagas import LONG_SAGAS, TOOLS
from tests.support.histories.divergences import find_divergences
from tests.support.histories.files import load_histories
from tests.support.toolset import SHARED


def histories_of(release: Path) -> list[Path]:
    return sorted((release / "histories").iterdir())


async def test_the_current_code_issues_the_recorded_commands(release: Path) -> None:
    for path in histories_of(release):
        tools = Toolset(BUILTIN, TOOLS) if path.stem in LONG_SAGAS else SHARED

        divergences = await find_divergences(load_histories(path), tools)

        assert not divergences, f"{path.name}: open sagas would break, so keep the old path behind workflow.patched()"


def test_every_workflow_type_has_a_history(current_release: Path) -> None:
    # Each workflow's class has the name under which it is registered.
    registered = {kind.__name__ for kind in cast("list[type]", CountermandPlugin(Toolset()).workflows)}
    recorded = {run.workflow_type for path in histories_of(current_release) for run in load_histories(path).runs}

    assert registered - recorded == set(), "run it in long_sagas.py"
