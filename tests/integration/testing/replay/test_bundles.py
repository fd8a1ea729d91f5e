"""The golden bundles replay unchanged with the current code, arguments and order included."""

import ast
import base64
import re
from pathlib import Path

import pytest

import countermand
from countermand.testing.replay.bundle import load
from countermand.testing.replay.check import check
from tests.integration.testing.replay.long_sagas import LONG_SAGAS, TOOLS
from tests.integration.testing.replay.make_bundles import ENDINGS, FOLDER
from tests.support.toolset import SHARED

BUNDLES = sorted(FOLDER.glob("*.json"))


def test_every_kind_of_ending_has_a_bundle() -> None:
    assert {path.stem for path in BUNDLES} == {*ENDINGS, *LONG_SAGAS}


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
async def test_the_current_code_issues_the_recorded_commands(path: Path) -> None:
    divergences = await check(load(path), TOOLS if path.stem in LONG_SAGAS else SHARED)

    assert not divergences, "if no running saga depends on the old code, delete the bundle and run 'make bundles'"


@pytest.mark.parametrize("path", BUNDLES, ids=lambda path: path.stem)
def test_a_bundle_names_no_machine_and_no_path(path: Path) -> None:
    text = path.read_bytes()
    payloads = map(base64.b64decode, re.findall(rb'"data":"([^"]*)"', text))

    assert not re.findall(rb"\b\d+@[\w-]+|/(?:home|Users|root|tmp|usr|work)/\S{1,40}", b" ".join([text, *payloads]))


def test_no_workflow_waits_in_a_way_that_depends_on_the_version_of_python() -> None:
    """Use ``wait_until``. The bundles show the difference only on another version, and only for their own waits."""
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
