"""The declared tools with which this process may undo the calls of another process.

``Countermand()`` is not given its tools, and a graph does not reveal them, so declaring a tool lists it here. The list
only supplies undos, probes and prices by name: no model and no workflow can call a tool through it.
"""

import inspect
import sys
from collections.abc import Iterable
from typing import cast

from temporalio import workflow

from countermand.saga.model.activity_inputs import RUN_PLAN_SCRIPT
from countermand.saga.model.tool import AnyTool, Tool
from countermand.saga.model.types import Effect
from countermand.tools.functions import Function

_by_name: dict[str, dict[object, AnyTool]] = {}

_with_effect: set[str] = {RUN_PLAN_SCRIPT}
"""The names of the declared tools with an effect, listed or not."""

_MODULES = sys.modules
"""Kept here, because a workflow's sandbox replaces ``sys.modules``."""


def add(tool: AnyTool, code: Function, callbacks: Iterable[Function]) -> None:
    """Register a tool, unless it was created for one request: its undo may hold that user's account."""
    listed = _namesakes_of(tool)
    place = (code.__module__, getattr(code, "__qualname__", ""))
    if not any(map(_holds_state, callbacks)):
        # A notebook's cell that runs again replaces its tool.
        listed[place] = tool
    elif tool.module not in {"__main__", ""}:
        # A factory that runs during an import makes the same tools in every process.
        listed[id(tool)] = tool


def add_typed(tool: AnyTool) -> None:
    """Register a tool with pydantic arguments, unless it was created for one request or in a workflow's sandbox."""
    listed = _namesakes_of(tool)
    if tool.module not in {"__main__", ""} and not workflow.unsafe.in_sandbox():
        listed[id(tool)] = tool
    elif tool.effect is Effect.READ and not listed:
        # It has no undo, and says how far its results can be trusted.
        listed[id(tool)] = tool


def tools() -> dict[str, AnyTool]:
    """The listed tools, without those whose name is ambiguous."""
    return {name: found[0] for name in names() if len(found := namesakes(name)) == 1}


def namesakes(name: str) -> list[AnyTool]:
    """Return the registered tools with this name, or else the tool in the ``__main__`` global of that name."""
    of_script = getattr(vars(_MODULES["__main__"]).get(name), "declaration", None)
    is_declared = isinstance(of_script, Tool) and of_script.name == name
    return list(_by_name.get(name, {}).values()) or ([cast("AnyTool", of_script)] if is_declared else [])


def names() -> set[str]:
    """The names of all tools that were declared, listed or not."""
    return set(_by_name)


def may_have_effect(name: str) -> bool:
    """Whether any tool that was declared with this name has an effect."""
    return name in _with_effect


def _namesakes_of(tool: AnyTool) -> dict[object, AnyTool]:
    """Note that a tool was declared, and return the listed tools of its name."""
    if tool.effect is not Effect.READ:
        _with_effect.add(tool.name)
    return _by_name.setdefault(tool.name, {})


def _holds_state(function: Function) -> bool:
    function = inspect.unwrap(function)
    if not inspect.isfunction(function):
        return True
    return "<locals>" in function.__qualname__ and bool(
        function.__closure__ or function.__defaults__ or function.__kwdefaults__
    )
