"""One implementation for sync and async callers: it is written as coroutines, which wait in their caller's way."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from enum import Enum
from functools import wraps
from typing import ParamSpec, TypeVar

T = TypeVar("T")
P = ParamSpec("P")


class Mode(Enum):
    """How a caller waits. In ``SYNC`` it blocks its thread, so its coroutine never suspends: see ``run_sync``."""

    SYNC = "sync"
    ASYNC = "async"

    async def wait(self, future: Future[T]) -> T:
        """The result of work in another thread, which continues if the caller is cancelled."""
        if self is Mode.SYNC:
            return future.result()
        outcome = asyncio.wrap_future(future)
        # Otherwise asyncio logs the error that a cancelled caller has not read.
        outcome.add_done_callback(lambda _: outcome.cancelled() or outcome.exception())
        return await asyncio.shield(outcome)

    async def call(
        self, sync: Callable[P, T], asynchronous: Callable[P, Awaitable[T]], *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call the fitting one of two twin methods."""
        return sync(*args, **kwargs) if self is Mode.SYNC else await asynchronous(*args, **kwargs)


def run_sync(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that waits in ``Mode.SYNC``. It needs no event loop, and so works inside a notebook's."""
    try:
        coroutine.send(None)
    except StopIteration as finished:
        return finished.value
    raise RuntimeError("a synchronous caller awaited something")


def blocking(method: Callable[P, Coroutine[object, object, T]]) -> Callable[P, T]:
    """The sync twin of an async method. It runs on a loop of its own, and so works inside a notebook's."""

    @wraps(method)
    def twin(*args: P.args, **kwargs: P.kwargs) -> T:
        with closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor(1) as thread:
            task = loop.create_task(method(*args, **kwargs))
            try:
                return thread.submit(loop.run_until_complete, task).result()
            finally:
                loop.call_soon_threadsafe(task.cancel)  # after Ctrl-C

    return twin
