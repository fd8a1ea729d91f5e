"""Run tests and checks against a copy of the source tree in which some functions behave differently."""

import ast
import os
import pickle
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from functools import wraps
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
DEMO = "examples/order_desk/src"
COPIED = ("agents", "saga", "tools", "cache", "countermand", DEMO, "tests", "pyproject.toml")


class Change(NamedTuple):
    """Replaces the behaviour of a function, a method or a property, whatever its code is; or the value of a constant.

    Attributes:
        name: As in ``undo_step`` or ``SagaStep.window``.
        mutant: Is called in its place, with the real function and then the arguments: see ``mutants.py``.
    """

    file: str
    name: str
    mutant: Callable[..., object]

    def definitions_in(self, tree: Path) -> list[ast.stmt]:
        """The statements that define the name: the module's, and for a method then that of its class."""
        found = [ast.parse((tree / self.file).read_text("utf-8"))]
        for part in self.name.split("."):
            named = [node for node in found[-1].body if _name_of(node) == part]
            assert named, f"{self.file} no longer defines {self.name}: give the change its new name"
            found.append(named[-1])
        return found[1:]

    def applied_in(self, tree: Path) -> str:
        """The text of the file, with a line that makes the change. So it holds in every process that imports that."""
        lines = (tree / self.file).read_text("utf-8").splitlines(keepends=True)
        install = f"__import__('pickle').loads({pickle.dumps(self)!r}).install(globals())\n"
        lines.insert(self.definitions_in(tree)[0].end_lineno, install)
        return "".join(lines)

    def install(self, module: dict[str, object]) -> None:
        """Make the change in the globals of its module."""
        outer, _, member = self.name.partition(".")
        if member:
            setattr(module[outer], member, self._replacing(vars(module[outer])[member]))
        else:
            module[outer] = self._replacing(module[outer])

    def _replacing(self, real: object) -> object:
        if isinstance(real, property):
            return real.getter(self._replacing(real.fget))
        if callable(real):
            return wraps(real)(lambda *args, **keywords: self.mutant(real, *args, **keywords))
        return self.mutant(real)


def _name_of(node: ast.stmt) -> str | None:
    match node:
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return getattr(node, "name", None)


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
