"""Runs async undos and probes on the application's event loop, to which its clients and pools are bound."""

import asyncio
import inspect
from collections.abc import Awaitable
from concurrent.futures import Future
from contextvars import ContextVar
from functools import wraps

from countermand.tools.functions import Function

application_loop: ContextVar[asyncio.AbstractEventLoop | None] = ContextVar("application_loop", default=None)

_BLOCKED_AFTER = 1.0
"""Seconds. A loop that does not respond may be waiting for this very undo, in a synchronous ``with``."""


def on_application_loop(function: Function) -> Function:
    """The function, with whatever it leaves to be awaited moved to the application's loop, if that runs."""

    @wraps(function)
    def call(**arguments: object) -> object:
        returned = function(**arguments)
        return _await_there(returned) if inspect.isawaitable(returned) else returned

    return (
        call
        if callable(function) and not (inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function))
        else function
    )


async def _await_there(work: Awaitable[object]) -> object:
    loop = application_loop.get()
    if loop is not None and loop.is_running():
        responds: Future[None] = Future()
        loop.call_soon_threadsafe(responds.set_result, None)
        if (await asyncio.wait([asyncio.wrap_future(responds)], timeout=_BLOCKED_AFTER))[0]:
            return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.wait_for(work, None), loop))
    return await work
