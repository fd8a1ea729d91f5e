"""The histories of each release replay with the current code: the same commands, arguments and idempotency keys."""

import ast
from pathlib import Path
from typing import cast

import pytest

import countermand
from countermand import CountermandPlugin, Toolset
from countermand.testing.histories.divergences import find_divergences
from countermand.testing.histories.files import load_histories
from countermand.tools.builtin.toolset import BUILTIN
from tests.integration.compatibility.frozen import FOLDER
from tests.integration.compatibility.long_sagas import LONG_SAGAS, TOOLS
from tests.support.toolset import SHARED

FILES = sorted(FOLDER.glob("*/histories/*.json"))


@pytest.mark.parametrize("path", FILES, ids=lambda path: f"{path.parents[1].name}-{path.stem}")
async def test_the_current_code_issues_the_recorded_commands(path: Path) -> None:
    tools = Toolset(BUILTIN, TOOLS) if path.stem in LONG_SAGAS else SHARED

    divergences = await find_divergences(load_histories(path), tools)

    assert not divergences, "this would break users' open sagas: keep the old path behind workflow.patched()"


def test_every_workflow_type_has_a_history() -> None:
    # Each workflow's class has the name under which it is registered.
    registered = {kind.__name__ for kind in cast("list[type]", CountermandPlugin(Toolset()).workflows)}
    recorded = {run.workflow_type for path in FILES for run in load_histories(path).runs}

    assert registered - recorded == set(), "run it in long_sagas.py, and then 'make freeze RELEASE=next'"


def test_no_workflow_waits_in_a_way_that_depends_on_the_version_of_python() -> None:
    """Use ``wait_until``. The histories show the difference only on another version, and only for their own waits."""
    files = [file for part in Path(countermand.__file__).parent.iterdir() for file in part.rglob("*.py")]
    waits = [
        (file.name, node)
        for file in files
        if "wait_condition" in (source := file.read_text("utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("wait_condition")
    ]

    assert {name for name, _ in waits} >= {"in_workflow.py"}
    assert [f"{name}:{wait.lineno}" for name, wait in waits if wait.keywords] == []
