"""Finds objects in the global variables of the modules that are imported already.

It imports nothing, and runs no code of those modules: a lazy module or a proxy must not notice it. So it reads only
dictionaries and types, and never an attribute of an unknown object, which even ``isinstance`` would do.
"""

import sys
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from types import ModuleType
from typing import Any, Generic, TypeVar, cast

T = TypeVar("T")

_MODULES = cast("dict[str, object]", sys.modules)
"""Kept here, because a workflow's sandbox replaces ``sys.modules``."""

_MAIN_NAMES = ("__main__", "__mp_main__")
"""The names of the main program; ``multiprocessing`` adds the second."""

_LONGEST_LIST = 1_000
"""A longer list is data, which would take long to search."""


@dataclass(frozen=True)
class Holder(Generic[T]):
    """A module, with the objects that were found in it. ``file`` is None if it has none, as in a notebook."""

    name: str
    file: str | None
    values: list[T]

    @property
    def is_main(self) -> bool:
        """Whether it is the main program."""
        return self.name in _MAIN_NAMES


def holders_of(*kinds: type[T]) -> list[Holder[T]]:
    """Find the instances of these classes that modules hold at their top level: directly, or in a list or tuple.

    A module comes before those that import from it, because Python moves it to the end of ``sys.modules`` when its
    import completes. The main program is last. The search takes some tens of milliseconds.
    """
    # Classes are compared by their ids, because a metaclass may define its own hash and equality.
    wanted = {id(kind) for kind in _with_subclasses(kinds)}
    holders: list[Holder[T]] = []
    for name, module in _MODULES.copy().items():
        is_standard_library = name.partition(".")[0] in sys.stdlib_module_names
        if is_standard_library or not issubclass(type(module), ModuleType):
            continue
        variables = _variables_of(module)
        values = [value for value in _with_items(variables.values()) if id(type(value)) in wanted]
        if values:
            holders.append(Holder(name, variables.get("__file__"), cast("list[T]", values)))
    return sorted(holders, key=lambda holder: holder.is_main)


def _variables_of(module: object) -> dict[str, Any]:
    """A copy of a module's global variables. ``vars(module)`` would make a lazy module load itself."""
    descriptor = vars(ModuleType)["__dict__"]
    return descriptor.__get__(module).copy()


def _with_subclasses(kinds: Iterable[type]) -> Iterator[type]:
    for kind in kinds:
        yield kind
        yield from _with_subclasses(type.__subclasses__(kind))


def _with_items(values: Iterable[Any]) -> list[object]:
    """The values, and then the items of those that are short lists or tuples."""
    found = list(values)
    for value in values:
        is_sequence = type(value) is list or type(value) is tuple
        if is_sequence and len(cast("Any", value)) <= _LONGEST_LIST:
            found += cast("Any", value)
    return found
