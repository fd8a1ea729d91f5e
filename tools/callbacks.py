"""Calls a user's function, which may be sync or async."""

import inspect
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import get_type_hints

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


def signature_of(function: Function) -> inspect.Signature:
    """A function's signature, even if its annotations have names that only type checkers import."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)


def hints_of(function: Function) -> dict[str, object]:
    """A function's annotations; empty if they can't be evaluated, such as names that only type checkers import."""
    with suppress(NameError, TypeError):
        return get_type_hints(function)
    return {}
