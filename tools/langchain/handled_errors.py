"""Lets the LangChain tools that an undo or a probe invokes raise their errors.

With ``handle_tool_error``, a tool returns its error as plain text, and not even a callback can tell that from a result.
"""

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any

from langchain_core.tools import BaseTool

tools_must_raise: ContextVar[bool] = ContextVar("tools_must_raise", default=False)


@cache
def wrap_tool_runs() -> None:
    """Make tools obey ``tools_must_raise``. A model's call stays as it is: its answer has a status."""
    BaseTool.run, BaseTool.arun = _wrapped(BaseTool.run), _wrapped(BaseTool.arun)


def _wrapped(original: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(original)
    def run(self: BaseTool, *args: object, **kwargs: object) -> object:
        return original(_raising(self, kwargs.get("tool_call_id")), *args, **kwargs)

    @wraps(original)
    async def arun(self: BaseTool, *args: object, **kwargs: object) -> object:
        return await original(_raising(self, kwargs.get("tool_call_id")), *args, **kwargs)

    return arun if original is BaseTool.arun else run


def _raising(tool: BaseTool, call_id: object) -> BaseTool:
    if tools_must_raise.get() and call_id is None and (tool.handle_tool_error or tool.handle_validation_error):
        return tool.model_copy(update={"handle_tool_error": False, "handle_validation_error": False})
    return tool
