"""Calls a user's function, which may be sync or async."""

import inspect
from collections.abc import Callable
from contextlib import closing
from functools import partial

from countermand.saga.client.caller_threads import in_thread_of_call, thread_of_call
from countermand.saga.client.databases.django_transactions import observing_django

Function = Callable[..., object]


async def call_function(function: Function, /, *args: object, **kwargs: object) -> object:
    """Call a function, in a thread unless it is async. Awaits what it returns, as a lambda may return a coroutine."""
    return await awaited(await _start(partial(function, *args, **kwargs)))


async def call_undo_function(function: Function, /, *args: object) -> object:
    """Like ``call_function``. Async code has a connection of its own, so it waits until its call's write shows."""
    # Django's connections belong to the thread on which the function runs.
    observed = function if inspect.iscoroutinefunction(function) else observing_django()(function)
    returned = await _start(partial(observed, *args))
    if inspect.iscoroutine(returned) and (origin := thread_of_call.get()):
        with closing(returned):
            origin.check_visible()
            return await awaited(returned)
    return await awaited(returned)


async def _start(call: Callable[[], object]) -> object:
    if inspect.iscoroutinefunction(call):
        return call()
    # Sync code would block the worker's event loop.
    return await in_thread_of_call(partial(call_for_future, call))


async def awaited(returned: object) -> object:
    """Await what a user's function has returned, until it is a plain value."""
    try:
        while inspect.isawaitable(returned):
            returned = await returned
    except SystemExit as error:
        raise _error_for_exit(error) from error
    return returned


def call_for_future[T](function: Callable[[], T]) -> T:
    """Call a function whose outcome goes into an asyncio future, which would hang on a ``StopIteration``."""
    try:
        return function()
    except SystemExit as error:
        raise _error_for_exit(error) from error
    except StopIteration as error:
        raise RuntimeError("it raised StopIteration, as next() does without a match") from error


def _error_for_exit(error: SystemExit) -> RuntimeError:
    """What replaces a function's exit, which would end the event loop, or the caller that waits for a rollback."""
    # Even the code 0 proves no success: a command also exits with it after printing its help.
    return RuntimeError(f"it called sys.exit({error.code!r}), as a click command does without standalone_mode=False")
