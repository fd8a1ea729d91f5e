"""Gives an undo, a probe or a queued call the context variables and the ``configurable`` of its call.

Applications keep their tenant there, and an undo that got the default would report success for another tenant. The
values may be secrets, so a saga records only their names. Another process gets the values that equal the principal's
user or tenant, and for the others a placeholder whose use fails the undo.
"""

import inspect
import sys
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import lru_cache, wraps
from typing import Any, NoReturn, Self, TypeVar, cast

from langchain_core.runnables.config import RunnableConfig, var_child_runnable_config

from countermand.saga.model.errors import ToolUnavailable
from countermand.saga.model.scope import bound
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import ContextNames, Principal, StepContext
from countermand.tools.langchain.handled_errors import tools_must_raise, wrap_tool_runs
from countermand.tools.langchain.saga_tool import block_scope

T = TypeVar("T")

_SETTING = "configurable."
_LOGGERS = {"logging", "structlog", "loguru"}


@dataclass(frozen=True)
class CallContext:
    """The context variables of a call, and the application's entries of its ``configurable``."""

    variables: Mapping[ContextVar[Any], object]
    settings: dict[str, Any]

    @classmethod
    def capture(cls, config: RunnableConfig) -> Self:
        """That of the calling code, without its graph run and transaction, which will have ended."""
        of_run, settings = (block_scope, var_child_runnable_config), config.get("configurable", {})
        return cls(
            {variable: value for variable, value in copy_context().items() if variable not in of_run},
            {name: value for name, value in settings.items() if not name.startswith(("__", "checkpoint_"))},
        )

    def names(self, tool: AnyTool, principal: Principal) -> ContextNames:
        """What the saga records."""
        values = [(f"{_SETTING}{name}", value) for name, value in self.settings.items() if value is not None] + [
            (variable.name, value)
            for variable, value in self.variables.items()
            if _is_of_application(variable, tool.module) and not _is_default(variable, value)
        ]
        fields = {principal.user: "user", principal.tenant: "tenant"}
        return tuple(sorted((name, fields.get(value, "") if type(value) is str else "") for name, value in values))

    @classmethod
    def from_names(cls, tool: AnyTool, call: StepContext) -> Self:
        """As much of it as another process can know."""
        values = {
            name: getattr(call.principal, field) if field else _unknown(name.removeprefix(_SETTING))
            for name, field in call.context_names
        }
        settings = {name.removeprefix(_SETTING): values.pop(name) for name in [*values] if name.startswith(_SETTING)}
        variables = _application_variables(tool.module) if values else ()
        return cls({variable: values[variable.name] for variable in variables if variable.name in values}, settings)


captured_contexts: ContextVar[Mapping[str | None, CallContext]] = ContextVar("captured_contexts")
"""In an activity: the contexts of the calls that this process has made in its saga, by the id of their request."""


def with_call_context(tool: AnyTool) -> AnyTool:
    """The tool, with each function that runs on a worker in the context of its step's call."""
    wrap_tool_runs()

    def wrap(function: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
        @wraps(function)
        async def run(call: StepContext, *arguments: object) -> T:
            captured, of_activity = captured_contexts.get({}).get(call.request), copy_context()
            context = captured or CallContext.from_names(tool, call)
            with ExitStack() as stack:
                for variable, value in context.variables.items():
                    if not (captured and variable in of_activity):
                        stack.enter_context(bound(variable, value))
                if context.settings:
                    stack.enter_context(bound(var_child_runnable_config, RunnableConfig(configurable=context.settings)))
                stack.enter_context(bound(tools_must_raise, function is not tool.forward))
                return await function(call, *arguments)

        return run

    undo, probe = tool.undo and wrap(tool.undo), tool.probe and wrap(tool.probe)
    return replace(tool, forward=wrap(tool.forward) if tool.outbox else tool.forward, undo=undo, probe=probe)


class _Unknown:
    """A value that only the calling process had. It can be logged, as a request's id is, but not used."""

    def __repr__(self) -> str:
        modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(inspect.currentframe()))
        return "unknown" if any(module.partition(".")[0] in _LOGGERS for module in modules) else self._fail()

    def __bool__(self) -> bool:
        return bool(repr(self))

    def _fail(self, *_operands: object) -> NoReturn:
        raise ToolUnavailable(
            f"it uses {type(self).__name__}, which this process does not have: make that value the "
            "principal's tenant or user, or set it in the undo",
            # The calling process may get the next attempt.
            retry_after=timedelta(milliseconds=200),
        )

    __getattr__ = __getitem__ = __eq__ = __hash__ = __add__ = __radd__ = _fail


def _unknown(name: str) -> object:
    # Code that only checks a value's type names that in its error.
    return type(f"{name!r} of the call's context", (_Unknown,), {})()


def _is_default(variable: ContextVar[object], value: object) -> bool:
    with suppress(LookupError):
        return Context().run(variable.get) is value
    return False


@lru_cache(maxsize=1024)
def _is_of_application(variable: ContextVar[object], tool_module: str) -> bool:
    return variable in _application_variables(tool_module)


def _application_variables(tool_module: str) -> Iterator[ContextVar[Any]]:
    """Those in the application's modules and their own classes and objects. Those of libraries stay unset."""
    package, modules = tool_module.partition(".")[0], dict[str, dict[str, Any]]()
    for name, module in sys.modules.copy().items():
        top, members = name.partition(".")[0], getattr(module, "__dict__", dict[str, Any]())
        installed = top in sys.stdlib_module_names or "-packages" in (members.get("__file__") or "")
        if top != "countermand" and (top == package or not installed):
            modules[name] = members.copy()
    for value in (value for members in modules.values() for value in members.values()):
        # ``isinstance`` would evaluate a lazy proxy.
        kind = cast("type[object]", value if issubclass(type(value), type) else type(value))
        attributes = [*getattr(value, "__dict__", {}).values()] if kind.__module__ in modules else []
        yield from (member for member in (value, *attributes) if type(member) is ContextVar)
