"""Tools that an MCP adapter has loaded, such as ``langchain.mcp`` or ``langchain-mcp-adapters``.

An MCP server turns any exception into an error result, also one after the effect, and the adapters raise that result as
a ``ToolException``. So from these tools, that type does not mean "no effect". Nothing here imports an adapter.
"""

from contextlib import suppress
from dataclasses import replace
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, cast

from langchain_core.tools import BaseTool

from countermand.saga.model.types import Effect
from countermand.tools.callbacks import Declaration
from countermand.tools.langchain.invocation import code_of


def with_mcp_defaults(tool: BaseTool, declared: Declaration) -> Declaration:
    """The declaration, in which no error of an MCP tool with an effect is a refusal unless ``refusals`` lists it."""
    if declared.refusals is None and declared.effect is not Effect.READ and _may_use_mcp(tool):
        return replace(declared, refusals=())
    return declared


def _may_use_mcp(tool: BaseTool) -> bool:
    """Whether a tool, or something that its code refers to, comes from a package with "mcp" in its name.

    The guess is generous, because a false match only turns a refusal into an unknown outcome.
    """
    seen: dict[int, object] = {}
    todo: list[object] = [tool]
    while todo:
        part = todo.pop()
        if _is_of_mcp(part):
            return True
        if id(part) not in seen:
            seen[id(part)] = part
            todo += _parts_of(part)
    return False


def _is(part: object, kind: type) -> bool:
    """Unlike ``isinstance``, this does not evaluate a lazy object, such as Django's settings."""
    return issubclass(type(part), kind)


def _is_of_mcp(part: Any) -> bool:  # noqa: ANN401 - any value that a tool refers to
    if _is(part, BaseTool) and "mcp" in (part.metadata or ()):
        return True
    owner: Any = part if _is(part, FunctionType) or _is(part, type) else type(cast("object", part))
    module = part.__name__ if _is(part, ModuleType) else owner.__module__
    return any("mcp" in package for package in str(module).split(".")[:2])


def _parts_of(part: Any) -> list[Any]:  # noqa: ANN401 - as above
    if _is(part, BaseTool):
        return [code_of(part), *vars(part).values()]
    if _is(part, MethodType):
        return [part.__func__, part.__self__]
    if _is(part, partial):
        return [part.func, *part.args, *part.keywords.values()]
    if not _is(part, FunctionType):
        return []
    used = [part.__globals__.get(name) for name in part.__code__.co_names]
    # The functions of other modules would lead through whole libraries.
    parts = [one for one in used if not _is(one, FunctionType) or one.__module__ == part.__module__ or _is_of_mcp(one)]
    for cell in part.__closure__ or ():
        with suppress(ValueError):  # The variable has no value yet.
            parts.append(cell.cell_contents)
    return parts
