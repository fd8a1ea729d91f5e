"""Restores a call's context variables and ``configurable`` for undos, probes, queued calls and calls from scripts.

Applications keep their tenant there, and an undo that got the default would report success for another tenant. The
process that made a call has all its values. They may be secrets, so another process gets only those that the
application lists, and the entries of the ``configurable`` that equal the principal's user or tenant. For any other
entry it gets a placeholder whose use fails the undo.
"""

import asyncio
import inspect
import json
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from contextvars import ContextVar, copy_context
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import wraps
from typing import Any, NoReturn, Self, TypeVar, cast

from langchain_core.runnables.config import RunnableConfig, var_child_runnable_config
from pydantic import JsonValue
from temporalio import activity

from countermand.saga.model.errors import ToolDeclarationError, ToolUnavailable
from countermand.saga.model.tool import AnyTool, Tracking
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import Principal, RecordedContext, StepContext
from countermand.tools.functions import Function
from countermand.tools.langchain.results import as_json
from countermand.tools.langchain.saga_tool import block_scope
from countermand.tools.results import held_result

T = TypeVar("T")

Listed = tuple[ContextVar[Any] | str, ...]
"""The context variables, and the names in a ``configurable``, whose values a saga records."""

_SETTING = "configurable."

application_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("application_loop", default=None)

_BLOCKED_AFTER = 1.0
"""Seconds until the application's loop counts as blocked. It may be waiting for this undo, in a sync ``with``."""


@dataclass(frozen=True)
class CallContext:
    """The context variables of a call, the application's entries of its ``configurable``, and what it has returned."""

    variables: Mapping[ContextVar[Any], object]
    settings: dict[str, Any]
    _held: list[tuple[object, JsonValue]] = field(default_factory=list[tuple[object, JsonValue]])

    def hold(self, result: object) -> None:
        """Keep the call's result for its undo: no record is as exact as the object itself."""
        self._held[:] = [(result, as_json(result))]

    def held(self) -> list[object]:
        """Return ``[result]``, or ``[]`` if none is held, it was mutated, or this is a check after an undo."""
        unchanged = [result for result, shown in self._held if as_json(result) == shown]
        return unchanged if unchanged and not activity.info().activity_id.endswith(":check") else []

    @classmethod
    def capture(cls, config: RunnableConfig) -> Self:
        """Capture the calling code's context, except its graph run and transaction, which will have ended."""
        of_run, settings = (block_scope, var_child_runnable_config), config.get("configurable", {})
        return cls(
            {variable: value for variable, value in copy_context().items() if variable not in of_run},
            {name: value for name, value in settings.items() if not name.startswith(("__", "checkpoint_"))},
        )

    def recorded(self, listed: Listed, principal: Principal) -> RecordedContext:
        """Return the values that the saga records. Raises ``ToolDeclarationError`` if a listed one is not a scalar."""
        values = {variable.name: _as_json(variable.name, value) for variable, value in self._listed(listed)}
        for name, value in self.settings.items():
            if value is not None:
                known = name in listed or (type(value) is str and value in {principal.user, principal.tenant})
                values[f"{_SETTING}{name}"] = _as_json(name, value) if known else ""
        return tuple(sorted(values.items()))

    @classmethod
    def restored(cls, recorded: RecordedContext, listed: Listed) -> Self:
        """Rebuild a call's context in another process. Raises ``ToolUnavailable`` for an unlisted variable."""
        values = {name: json.loads(text) if text else _unknown(name.removeprefix(_SETTING)) for name, text in recorded}
        settings = {name.removeprefix(_SETTING): values.pop(name) for name in [*values] if name.startswith(_SETTING)}
        variables = {variable.name: variable for variable in listed if not isinstance(variable, str)}
        if missing := values.keys() - variables.keys():
            raise _not_here(f"the context variable {min(missing)!r}")
        return cls({variables[name]: value for name, value in values.items()}, settings)

    def _listed(self, listed: Listed) -> list[tuple[ContextVar[Any], object]]:
        return [(variable, value) for variable, value in self.variables.items() if variable in listed]


captured_contexts: ContextVar[tuple[Mapping[str | None, CallContext], Listed]] = ContextVar("captured_contexts")
"""In an activity: the contexts of the saga's calls from this process, by request, and the ``undo_context`` list."""


def with_call_context(tool: AnyTool) -> AnyTool:
    """Return a copy of a tool whose forward call, undo, probe and reads run in the context of the original call."""

    def wrap(function: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
        @wraps(function)
        async def run(call: StepContext, *arguments: object) -> T:
            (contexts, listed), of_activity = captured_contexts.get(({}, ())), copy_context()
            captured = contexts.get(call.request)
            context = captured or CallContext.restored(call.context, listed)
            with ExitStack() as stack:
                for variable, value in context.variables.items():
                    if not (captured and variable in of_activity):
                        stack.enter_context(bound(variable, value))
                stack.enter_context(bound(held_result, context.held()))
                if context.settings:
                    stack.enter_context(bound(var_child_runnable_config, RunnableConfig(configurable=context.settings)))
                return await function(call, *arguments)

        return run

    undo, probe = tool.undo and wrap(tool.undo), tool.probe and wrap(tool.probe)
    preview = tool.preview and wrap(tool.preview)
    tracking = tool.tracking
    if tracking is not None:
        tracking = Tracking(
            before=tracking.before and wrap(tracking.before),
            after=wrap(tracking.after),
            write_stale=tracking.write_stale and wrap(tracking.write_stale),
        )
    return replace(tool, forward=wrap(tool.forward), undo=undo, probe=probe, preview=preview, tracking=tracking)


def _as_json(name: str, value: object) -> str:
    if type(value) not in {str, int, float, bool, type(None)}:
        raise ToolDeclarationError(
            f"undo_context lists {name!r}, whose value is a {type(value).__name__}: list an id as text or a number"
        )
    return json.dumps(value)


def _not_here(what: str) -> ToolUnavailable:
    return ToolUnavailable(
        f"it needs {what}, which this process does not have: list it in Countermand(undo_context=[...])",
        # The calling process may get the next attempt.
        retry_after=timedelta(milliseconds=200),
    )


class _Unknown:
    """A placeholder for a value that only the calling process had. Using it raises ``ToolUnavailable``."""

    def _fail(self, *_operands: object) -> NoReturn:
        raise _not_here(type(self).__name__)

    __getattr__ = __getitem__ = __eq__ = __hash__ = __add__ = __radd__ = __repr__ = __bool__ = _fail


def _unknown(name: str) -> object:
    # Code that only checks a value's type names that in its error.
    return type(f"{name!r} of the call's configurable", (_Unknown,), {})()


# Runs async undos and probes on the application's event loop, to which its clients and pools are bound.


def on_application_loop(function: Function) -> Function:
    """Wrap a function so that any awaitable it returns runs on the application's event loop, if that loop responds."""

    @wraps(function)
    def call(**arguments: object) -> object:
        returned = _started(function(**arguments))
        return _await_there(returned) if inspect.isawaitable(returned) else returned

    return (
        call
        if callable(function) and not (inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function))
        else function
    )


def _started(returned: object) -> object:
    """Finish the work that a lambda has only returned: a future, a generator expression, or a list of coroutines."""
    if isinstance(returned, Future):
        return cast("Future[object]", returned).result()
    if inspect.isgenerator(returned) or type(returned) is map:
        returned = list(cast("Iterable[object]", returned))
    parts = cast("list[object]", returned) if type(returned) in {list, tuple} else []
    return _in_order(parts) if any(inspect.isawaitable(part) or type(part) is Future for part in parts) else returned


async def _in_order(parts: list[object]) -> list[object]:
    work = (asyncio.wrap_future(cast("Future[object]", part)) if type(part) is Future else part for part in parts)
    return [await part if inspect.isawaitable(part) else part for part in work]


async def _await_there(work: Awaitable[object]) -> object:
    loop = application_loop.get()
    if loop is not None and loop.is_running():
        responds: Future[None] = Future()
        loop.call_soon_threadsafe(responds.set_result, None)
        if (await asyncio.wait([asyncio.wrap_future(responds)], timeout=_BLOCKED_AFTER))[0]:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, None), loop))
    return await work
