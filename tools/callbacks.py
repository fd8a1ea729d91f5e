"""Calls a user's function, which may be sync or async."""

import inspect
from collections.abc import Callable
from functools import partial

from countermand.saga.client.caller_threads import in_thread_of_call

Function = Callable[..., object]


async def call_function(function: Function, /, *args: object, **kwargs: object) -> object:
    """Call a function, in a thread unless it is async. Awaits what it returns, as a lambda may return a coroutine."""
    call = partial(function, *args, **kwargs)
    if inspect.iscoroutinefunction(call):
        returned = call()
    else:
        # Sync code would block the worker's event loop.
        returned = await in_thread_of_call(partial(call_for_future, call))
    while inspect.isawaitable(returned):
        returned = await returned
    return returned


def call_for_future[T](function: Callable[[], T]) -> T:
    """Call a function whose outcome goes into an asyncio future, which would hang on a ``StopIteration``."""
    try:
        return function()
    except StopIteration as error:
        raise RuntimeError("it raised StopIteration, as next() does without a match") from error
