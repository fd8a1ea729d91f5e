"""Stages the loss of a tool's variables in a kill, for undos that can't move to a fresh process.

Say ``book`` keeps each booking's id in a module's dict, and its undo looks the id up there. After a kill, that dict is
set back to what it held before the call, so the undo misses the booking as it would in another process.

This covers the dicts, lists and sets that the tool's own modules name as global or enclosed variables. The attributes
of objects, and the variables of other modules, are taken for a test's providers.
"""

from collections import Counter, OrderedDict, defaultdict
from collections.abc import Generator
from contextlib import contextmanager
from copy import copy
from typing import Any, cast

from countermand.saga.model.tool_spec import ToolSpec
from countermand.testing.review.user_code import UserCode, names_in, variables_of

_Container = dict[Any, Any] | list[Any] | set[Any]
_CONTAINERS = {dict, defaultdict, OrderedDict, Counter, list, set}
"""Other subclasses may be immutable, or the objects of an SDK."""


class ToolMemory:
    """The contents of a tool's variables, from before one of its calls."""

    def __init__(self, tool: ToolSpec) -> None:
        self._before = [(variable, _copy(variable)) for variable in _variables_of(tool)]

    @contextmanager
    def lost(self) -> Generator[None]:
        """During a block, set back the variables that have changed since."""
        changed = [(variable, before, copy(variable)) for variable, before in self._before if _differ(variable, before)]
        for variable, before, _ in changed:
            _refill(variable, before)
        try:
            yield
        finally:
            for variable, _, latest in changed:
                _refill(variable, latest)


def _variables_of(tool: ToolSpec) -> list[_Container]:
    modules = [*map(id, tool.site.namespaces())]
    found: dict[int, _Container] = {}
    for function in UserCode.of(*tool.site.functions).functions:
        variables = variables_of(function) if id(function.__globals__) in modules else {}
        values = map(variables.get, names_in(function))
        found |= {id(value): cast("_Container", value) for value in values if type(value) in _CONTAINERS}
    return list(found.values())


def _copy(value: Any, depth: int = 5) -> Any:  # noqa: ANN401 - a value of the user's
    """Copy nested containers, which may be circular. A deep copy would also copy their objects, such as clients."""
    if not depth or type(value) not in _CONTAINERS:
        return value
    copied = copy(value)
    if not isinstance(value, set):
        for place in list(copied) if isinstance(value, dict) else range(len(copied)):
            copied[place] = _copy(copied[place], depth - 1)
    return copied


def _differ(one: _Container, other: _Container) -> bool:
    try:
        return one != other
    except ValueError:
        # An array or a data frame has been replaced, and their comparison has no truth value.
        return True


def _refill(variable: _Container, contents: Any) -> None:  # noqa: ANN401 - of the variable's own kind
    variable.clear()
    if isinstance(variable, list):
        variable.extend(contents)
    else:
        variable.update(contents)
