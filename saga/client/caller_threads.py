"""Runs a sync call's undo, probe and reads on the thread that made the call, while that thread waits for the saga.

Web frameworks keep a database connection for each thread. A row that a call has inserted in its request's open
transaction is invisible to any other thread, where an undo would find nothing to do, and report success.

A database transaction that began after the call could roll the undo back, and leave the call's row. So only the call's
own run or block lends its thread, and not from within a later transaction.

Any other undo runs in the background, once the call's transaction has ended. Only Django shows the transactions of a
thread; for SQLAlchemy, see ``databases/uncommitted.py``.
"""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from threading import Thread
from typing import Any, NamedTuple

from countermand.saga.client.databases.django_transactions import DjangoTransactions
from countermand.saga.client.loop_bridge import CallerJob, SyncCaller, WaitingCaller, outcome_of
from countermand.saga.model.errors import TransactionOpen
from countermand.saga.pipeline.attempts import in_thread


class CallerThread:
    """A thread of the application, as one transaction sees it.

    Attributes:
        caller: The thread's latest wait for the transaction: for a call, or for the end.
    """

    def __init__(self) -> None:
        self.caller: SyncCaller[Any] | None = None
        self._callbacks: set[CallerJob[Any]] = set()
        self._ping: CallerJob[None] | None = None

    def waiting_caller(self) -> SyncCaller[Any] | None:
        """The caller that takes jobs; None if it has left, or hangs in code whose time is up.

        A hanging call must not keep its own probe, or the rollback, from running.
        """
        caller = self.caller
        if caller is None or caller.left or (self._ping and not self._ping.outcome.done()):
            return None
        return caller if caller.running_jobs() <= self._callbacks else None

    async def run[T](self, function: Callable[[], T], caller: WaitingCaller) -> asyncio.Future[T]:
        """Have the waiting caller run a blocking function. The outcome is cancelled if the caller leaves first."""
        context = copy_context()
        # The function may call a tool from an event loop of its own, which must not wait for this very thread.
        context.run(thread_of_call.set, None)
        job = CallerJob[T](lambda: context.run(lambda: _without_callers_error(function)))
        self._callbacks.add(job)
        caller.offer(job)
        try:
            return await outcome_of(job)
        except asyncio.CancelledError:
            # The attempt was given up. The thread gets no further callback until it shows that it takes jobs again.
            job.outcome.cancel()
            self._ping = CallerJob(lambda: None)
            caller.offer(self._ping)
            raise
        finally:
            self._callbacks.discard(job)


class CallingThread(NamedTuple):
    """The thread that has made a call, and the database transactions that it was in.

    An async tool's code has not run on that thread, and so has written nothing in them.
    """

    thread: CallerThread
    transactions: DjangoTransactions
    has_run_code: bool

    def waiting_caller(self) -> WaitingCaller | None:
        """The thread's caller, unless that waits within a database transaction that began after the call."""
        caller = self.thread.waiting_caller()
        return None if caller is None or caller.transactions.has_begun_any_since(self.transactions) else caller

    def check_visible(self) -> None:
        """Raise ``TransactionOpen`` while other threads can't see what the call has written.

        Waiting here could deadlock, since the transaction may end only after the rollback has returned.
        """
        if self.has_run_code and self.transactions.open:
            raise TransactionOpen


class CallerThreads:
    """The threads that have waited for one transaction."""

    def __init__(self) -> None:
        self._threads = defaultdict[Thread, CallerThread](CallerThread)

    def add(self, caller: WaitingCaller, *, runs_code: bool = False) -> CallingThread | None:
        """Record that a caller waits, and return where. Returns None for a task, whose loop must not block."""
        if not isinstance(caller, SyncCaller):
            return None
        thread = self._threads[caller.thread]
        thread.caller = caller
        return CallingThread(thread, caller.transactions, runs_code)


thread_of_call: ContextVar[CallingThread | None] = ContextVar("thread_of_call", default=None)
"""In the activity of an undo, a probe or a read: the thread of its call, if this process has made that in sync code."""


async def in_thread_of_call[T](function: Callable[[], T]) -> T:
    """Run a blocking callback where its call ran, if possible, and otherwise in the background."""
    if origin := thread_of_call.get():
        if caller := origin.waiting_caller():
            outcome = await origin.thread.run(function, caller)
            if not outcome.cancelled():
                return outcome.result()
        origin.check_visible()
    return await in_thread(function)


def _without_callers_error[T](function: Callable[[], T]) -> T:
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
