"""Runs async undos and probes on the application's event loop, to which its clients and pools are bound."""

import asyncio
import inspect
from collections.abc import Awaitable, Iterable
from concurrent.futures import Future
from contextvars import ContextVar
from functools import wraps
from typing import cast

from countermand.tools.functions import Function

application_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("application_loop", default=None)

_BLOCKED_AFTER = 1.0
"""Seconds. A loop that does not respond may be waiting for this very undo, in a synchronous ``with``."""


def on_application_loop(function: Function) -> Function:
    """The function, with whatever it leaves to be awaited moved to the application's loop, if that runs."""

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
    """A lambda may return work that has not been done: a future, a generator expression, a list of coroutines."""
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
