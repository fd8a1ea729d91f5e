"""A history must replay on every supported version of Python."""

import ast
from pathlib import Path

import countermand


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

    assert {name for name, _ in waits} >= {"workflow_helpers.py"}
    assert [f"{name}:{wait.lineno}" for name, wait in waits if wait.keywords] == []
