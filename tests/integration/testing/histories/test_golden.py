"""The golden histories replay unchanged with the current code, arguments and order included."""

import ast
import base64
import re
from pathlib import Path

import pytest

import countermand
from countermand.testing.histories.divergences import find_divergences
from countermand.testing.histories.files import load_histories
from tests.integration.testing.histories.long_sagas import LONG_SAGAS, TOOLS
from tests.integration.testing.histories.record_golden import ENDINGS, FOLDER
from tests.support.toolset import SHARED

FILES = sorted(FOLDER.glob("*.json"))


def test_every_kind_of_ending_has_a_history() -> None:
    assert {path.stem for path in FILES} == {*ENDINGS, *LONG_SAGAS}


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
async def test_the_current_code_issues_the_recorded_commands(path: Path) -> None:
    divergences = await find_divergences(load_histories(path), TOOLS if path.stem in LONG_SAGAS else SHARED)

    assert not divergences, "if no running saga depends on the old code, delete the file and run 'make histories'"


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_a_history_names_no_machine_and_no_path(path: Path) -> None:
    text = path.read_bytes()
    payloads = map(base64.b64decode, re.findall(rb'"data":"([^"]*)"', text))

    assert not re.findall(rb"\b\d+@[\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", b" ".join([text, *payloads]))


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
