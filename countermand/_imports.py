"""Imports that happen on first use: public names, and optional dependencies."""

import re
import shlex
import sys
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from importlib import import_module
from importlib.metadata import requires
from importlib.util import find_spec
from pathlib import Path

_CONFLICTS = {"mcp": ", which can't share an environment with langchain-mcp-adapters or Chainlit"}
"""Warnings for the error about a missing extra, because pip and uv would break these packages without refusing."""


# Optional dependencies: the error for a missing extra, and the command that installs it.


class ExtraMissing(ImportError):
    """A feature needs packages that are not installed. The message has the command that installs them."""

    def __init__(self, extra: str, feature: str) -> None:
        super().__init__(f"{feature} needs the extra {extra!r}{_CONFLICTS.get(extra, '')}: {install_command(extra)}")


@contextmanager
def needs_extra(extra: str, feature: str) -> Generator[None]:
    """Surround the imports of an extra's packages: one that is missing, or too old, raises ``ExtraMissing``."""
    try:
        yield
    except ImportError as error:
        # When cyclopts can't import a command's module, it raises an ``ImportError`` of its own from the original one.
        original = error.__cause__ if isinstance(error.__cause__, ImportError) else error
        if not original.name or original.name.startswith("countermand"):
            # The error names no module, or one of ours. That is a bug, which installing an extra would not repair.
            raise
        raise ExtraMissing(extra, feature) from error


def install_command(extra: str) -> str:
    """The command that installs an extra's packages into this environment.

    It names the packages, not ``countermand[extra]``, which pip might look for on an index.
    """
    marker = re.compile(rf"""extra == ['"]{extra}['"]""")
    # A requirement looks like ``redis>=5; extra == "cache"``.
    requirements = requires("countermand") or ()
    packages = [line.partition(";")[0].strip() for line in requirements if marker.search(line)]

    if find_spec("pip"):
        pip = [sys.executable, "-m", "pip", "install"]
    else:
        # The environments that uv creates have no pip.
        pip = ["uv", "pip", "install", "-p", sys.executable]
    return shlex.join([*pip, *packages])


# Public names that are imported on first use (PEP 562), from the one list that type checkers read too.
# Not ``lazy-loader``: it can't export a name from a sibling package, or name the extra that an import lacks.


def exports(package: str, *, extra: str = "") -> tuple[Callable[[str], object], list[str]]:
    """The ``__getattr__`` and ``__all__`` of a package whose ``__init__.pyi`` imports each name as itself.

    If the package needs an ``extra`` that is not installed, each name raises ``ExtraMissing``.
    """
    stub = Path(import_module(package).__path__[0], "__init__.pyi").read_text("utf-8")
    imports = re.findall(r"^from (\S+) import (\w+) as \2$", stub, re.MULTILINE)
    module_of = {name: module for module, name in imports}

    def load(name: str) -> object:
        if name not in module_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        explaining_failure = needs_extra(extra, package) if extra else nullcontext()
        with explaining_failure:
            return getattr(import_module(module_of[name]), name)

    return load, sorted(module_of)
