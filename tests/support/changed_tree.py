"""Run tests and checks against a copy of the source tree with changed lines."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
DEMO = "examples/order_desk/src"
COPIED = ("agents", "saga", "tools", "cache", "countermand", DEMO, "tests", "pyproject.toml")


class Change(NamedTuple):
    """Code that is replaced; it must occur in its file exactly once."""

    file: str
    old: str
    new: str

    def applied_in(self, tree: Path) -> str:
        """The changed text of the file."""
        code = (tree / self.file).read_text("utf-8")
        count = code.count(self.old)
        assert count == 1, f"{self.file} contains {self.old!r} {count} times: update the change to the current code"
        return code.replace(self.old, self.new)


def copy_with(changes: Iterable[Change], into: Path) -> None:
    """Copy the source tree into a folder, which may not exist yet, and change the copy."""
    for name in COPIED:
        source = ROOT / name
        if source.is_dir():
            # Compiled modules remain valid in the copy. Their temporary files may vanish at any moment.
            shutil.copytree(source, into / name, symlinks=True, ignore=shutil.ignore_patterns("*.pyc.*"))
        else:
            shutil.copy(source, into / name)
    for change in changes:
        (into / change.file).write_text(change.applied_in(into), "utf-8")


def run_in(tree: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a Python module with the code of the copy."""
    return subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=tree,
        env={**os.environ, "PYTHONPATH": os.pathsep.join((str(tree), str(tree / DEMO)))},
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
