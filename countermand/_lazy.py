"""Public names that are imported on first use (PEP 562), from the one list that type checkers read too."""

import re
from collections.abc import Callable
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path

from countermand._extras import needs_extra


def exports(package: str, *, extra: str = "") -> tuple[Callable[[str], object], list[str]]:
    """The ``__getattr__`` and ``__all__`` of a package whose ``__init__.pyi`` imports each name as itself.

    If the package needs an ``extra`` that is not installed, each name raises ``ExtraMissing``.
    """
    stub = Path(import_module(package).__path__[0], "__init__.pyi").read_text("utf-8")
    module_of = {name: module for module, name in re.findall(r"^from (\S+) import (\w+) as \2$", stub, re.MULTILINE)}

    def load(name: str) -> object:
        if name not in module_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        with needs_extra(extra, package) if extra else nullcontext():
            return getattr(import_module(module_of[name]), name)

    return load, sorted(module_of)
