"""Run tests and checks against a copy of the source tree with changed lines."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.shared_cases import FOLDER

ROOT = Path(__file__).parents[2]
COPIED = ("agents", "saga", "tools", "cache", "countermand", "tests", "pyproject.toml")


class Change(NamedTuple):
    """Code that is replaced; it must occur in its file exactly once."""

    file: str
    old: str
    new: str


SOON = Change("countermand/testing/waiting.py", "DEADLINE = 300.0\n", "DEADLINE = 30.0\n")
"""Tests that must fail do not wait for long."""


def copy_with(changes: Iterable[Change], into: Path) -> None:
    """Copy the source tree into a folder, which may not exist yet, and change the copy."""
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            shutil.copytree(source, into / name, symlinks=True, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(source, into / name)
    for file, old, new in changes:
        code = (into / file).read_text(encoding="utf-8")
        assert code.count(old) == 1, f"{file} must contain {old!r} exactly once: update the test to the current code"
        (into / file).write_text(code.replace(old, new), encoding="utf-8")


def run_in(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a Python module with the code of the copy."""
    return subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=tree,
        env={
            **os.environ,
            "PYTHONPATH": str(tree),
            "PYTHONDONTWRITEBYTECODE": "1",
            # The default path is relative to the tree.
            "SHARED_CASES": str(FOLDER),
        },
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def run_failing_test(changes: Iterable[Change], tree: Path, test: str, *options: str) -> str:
    """The output of a test that must fail with these changes, in a copy that is made in the folder ``tree``."""
    copy_with([*changes, SOON], tree)
    ran = run_in(tree, "pytest", "-q", "-x", "-p", "no:cacheprovider", *options, test)
    assert ran.returncode == pytest.ExitCode.TESTS_FAILED, ran.stdout + ran.stderr
    return ran.stdout
