"""``GraphEventLoop``: an event loop in a thread, on which a served graph runs.

The graph's worker has another loop. So a node that blocks delays neither an undo, nor the heartbeats by which Temporal
knows that this process is alive.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing
from contextvars import Context

_THREADS = 2_000
"""Two threads for each run: a sync node holds one while it waits for a model, and its checkpoints need another."""


class GraphEventLoop:
    """An event loop that starts when it is created, and runs until it is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(_THREADS))
        threading.Thread(target=self._run_forever, name="countermand-graph", daemon=True).start()

    def close(self) -> None:
        """Stop the loop."""
        self._loop.call_soon_threadsafe(self._loop.stop)

    def submit[T](self, work: Coroutine[object, object, T]) -> Future[T]:
        """Start a coroutine on the loop, from any thread."""
        return asyncio.run_coroutine_threadsafe(work, self._loop)

    async def run[T](
        self, work: Coroutine[object, object, T], context: Context, on_cancel: Callable[[], None] = lambda: None
    ) -> asyncio.Task[T]:
        """Run a coroutine on the loop with these context variables, and return its task once that has ended.

        If the caller is cancelled, this calls ``on_cancel``, cancels the task, and still waits for its end.
        """
        started = Future[asyncio.Task[T]]()
        ended = Future[asyncio.Task[T]]()

        def start() -> None:
            task = self._loop.create_task(work, context=context.copy())
            task.add_done_callback(ended.set_result)
            started.set_result(task)

        def cancel() -> None:
            # The loop runs its callbacks in order, so ``start`` has set the result by now.
            started.result().cancel()

        self._loop.call_soon_threadsafe(start)
        outcome = asyncio.wrap_future(ended)
        while not outcome.done():
            try:
                await asyncio.wait([outcome])
            except asyncio.CancelledError:
                on_cancel()
                self._loop.call_soon_threadsafe(cancel)
        return outcome.result()

    def _run_forever(self) -> None:
        with closing(self._loop):
            self._loop.run_forever()
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
