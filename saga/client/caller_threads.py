"""Runs a sync call's undo, probe and reads on the thread that made the call, while that thread waits for the saga.

Web frameworks keep a database connection for each thread. A row that a call has inserted in its request's open
transaction is invisible to any other thread, where an undo would find nothing to do, and report success.

Only the call's own run or block lends its thread. In a later request, the thread has another database transaction,
whose rollback would take the undo back.
"""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from threading import Thread
from typing import Any, TypeVar

from countermand.saga.client.loop_bridge import CallerJob, SyncCaller, WaitingCaller, outcome_of
from countermand.saga.pipeline.attempts import in_thread

T = TypeVar("T")


class CallerThread:
    """A thread of the application, as one transaction sees it.

    Attributes:
        caller: The thread's latest wait for the transaction: for a call, or for the end.
    """

    def __init__(self) -> None:
        self.caller: WaitingCaller | None = None
        self._callbacks: set[CallerJob[Any]] = set()
        self._ping: CallerJob[None] | None = None

    def waiting_caller(self) -> WaitingCaller | None:
        """The caller that takes jobs; None if it has left, or hangs in code whose time is up.

        A hanging call must not keep its own probe, or the rollback, from running.
        """
        caller = self.caller
        if caller is None or caller.left or (self._ping and not self._ping.outcome.done()):
            return None
        return caller if caller.running_jobs() <= self._callbacks else None

    async def run(self, function: Callable[[], T]) -> T:
        """Run a blocking function on this thread if it is waiting, and otherwise in the background."""
        if (caller := self.waiting_caller()) is None:
            return await in_thread(function)

        context = copy_context()
        # The function may call a tool from an event loop of its own, which must not wait for this very thread.
        context.run(thread_of_call.set, None)
        job = CallerJob[T](lambda: context.run(lambda: _without_callers_error(function)))
        self._callbacks.add(job)
        caller.offer(job)
        try:
            outcome = await outcome_of(job)
        except asyncio.CancelledError:
            # The attempt was given up. The thread gets no further callback until it shows that it takes jobs again.
            job.outcome.cancel()
            self._ping = CallerJob(lambda: None)
            caller.offer(self._ping)
            raise
        finally:
            self._callbacks.discard(job)
        # A job is withdrawn if its caller leaves before it begins.
        return await in_thread(function) if outcome.cancelled() else outcome.result()


class CallerThreads:
    """The threads that have waited for one transaction."""

    def __init__(self) -> None:
        self._threads = defaultdict[Thread, CallerThread](CallerThread)

    def add(self, caller: WaitingCaller) -> CallerThread | None:
        """Record that a caller waits, and return its thread. Returns None for a task, whose loop must not block."""
        if not isinstance(caller, SyncCaller):
            return None
        thread = self._threads[caller.thread]
        thread.caller = caller
        return thread


thread_of_call: ContextVar[CallerThread | None] = ContextVar("thread_of_call", default=None)
"""In the activity of an undo, a probe or a read: the thread of its call, if this process has made that in sync code."""


async def in_thread_of_call(function: Callable[[], T]) -> T:
    """Run a blocking callback where its call ran, if possible, and otherwise in the background."""
    thread = thread_of_call.get()
    return await (thread.run(function) if thread else in_thread(function))


def _without_callers_error(function: Callable[[], T]) -> T:
    """Call a function, and unchain from its error the one that this thread is handling, as at the end of a block.

    An error is classified by its whole chain, and the reason for a rollback says nothing about an undo.
    """
    already_handled = sys.exception()
    try:
        return function()
    except Exception as error:
        link: BaseException | None = error
        while link is not None:
            if link.__context__ is already_handled:
                link.__context__ = None
            link = link.__context__
        raise
