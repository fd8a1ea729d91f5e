"""How sync and async code waits for a coroutine on the engine's loop.

The logic of a transaction is written once, as coroutines that run on the engine's loop. Some of its work belongs in the
application's own thread or loop: a tool's code, ``interrupt()``, a checkpointer. A coroutine hands such work back to
its ``WaitingCaller`` as a ``CallerJob``. ``SyncCaller`` and ``AsyncCaller`` do the jobs while they wait.

A job that has begun belongs to its coroutine, and so to the saga. If a client disconnects while a booking waits for its
response, the caller leaves at once. The booking runs on in a task of its own, and the rollback gets its result.
"""

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from concurrent.futures import Executor, Future
from contextlib import closing, contextmanager, nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from queue import SimpleQueue
from typing import Any, override

import anyio

from countermand.saga.client.databases.django_transactions import DjangoTransactions
from countermand.saga.model.errors import ToolUnavailable
from countermand.saga.model.types import JsonObject


class CallerCancelled(ToolUnavailable):
    """The caller was cancelled, so a job was not done, or not finished."""

    def __init__(self) -> None:
        super().__init__("its caller stopped waiting")


@dataclass(frozen=True, eq=False)
class CallerJob[T]:
    """A function that a coroutine asks its caller to run. Without ``arun``, an async caller calls ``run`` in a thread.

    Cancelling ``outcome`` withdraws the job, unless it has begun.

    Attributes:
        run: The function.
        arun: Its async form.
        outcome: Its result or its exception.
        started: Done once the function has begun.
        threads: The pool in which an async caller calls ``run``; by default that of the caller's loop.
        is_concurrent: Whether it runs alongside the caller and its other jobs, so that they need not wait for it.
    """

    run: Callable[[], T]
    arun: Callable[[], Awaitable[T]] | None = None
    outcome: Future[T] = field(default_factory=Future[T])
    started: Future[None] = field(default_factory=Future[None])
    threads: Executor | None = None
    is_concurrent: bool = False
    _tasks: list[asyncio.Task[Any]] = field(default_factory=list[asyncio.Task[Any]])

    def interrupt(self) -> None:
        """Cancel the job's async function if that is running, from any thread. A blocking one can't be stopped."""
        for task in self._tasks:
            with suppress(RuntimeError):  # Its loop is closed.
                task.get_loop().call_soon_threadsafe(task.cancel)

    def do(self) -> None:
        """Run the job in this thread, and set its outcome, unless the job was withdrawn."""
        if self.outcome.set_running_or_notify_cancel():
            with self._running():
                self.outcome.set_result(self.run())

    async def ado(self) -> None:
        """Run the job on this event loop, and set its outcome."""
        if self.arun is None:
            # The thread reports the outcome itself, also if this loop is gone by then.
            await asyncio.get_running_loop().run_in_executor(self.threads, copy_context().run, self.do)
        elif self.outcome.set_running_or_notify_cancel():
            self._tasks.extend(filter(None, [asyncio.current_task()]))
            with self._running():
                self.outcome.set_result(await self.arun())

    @contextmanager
    def _running(self) -> Generator[None]:
        """Mark the job as started, and make an exception of the body its outcome."""
        self.started.set_result(None)
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the coroutine that waits for the job gets it
            self.outcome.set_exception(error)
        except BaseException:
            # A cancellation or a Ctrl-C is meant for the caller. The coroutine only learns that its caller is gone.
            self.outcome.set_exception(CallerCancelled())
            raise


_Message = CallerJob[Any] | JsonObject | None
"""A job, an event for the run's ``custom`` stream, or None when the coroutine has ended."""

SubmitCoroutine = Callable[[Coroutine[object, object, Any]], Future[Any]]
type EngineWork[T] = Callable[[WaitingCaller], Coroutine[object, object, T]]


class WaitingCaller(ABC):
    """The thread or task that waits for a coroutine. The coroutine continues even if its caller has ``left``.

    Attributes:
        loop: The event loop on which the caller runs, if any.
        thread: The thread on which it runs.
        left: Whether the caller has stopped waiting, as after a cancellation.
        continues_after_leaving: Set by a coroutine whose further jobs must be done even if the caller has left.
    """

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop() if is_on_loop() else None
        self.thread = threading.current_thread()
        self._context = copy_context()
        self.left = False
        self.continues_after_leaving = False
        self._jobs: list[CallerJob[Any]] = []
        self._lock = threading.Lock()

    async def call[**P, T](
        self, sync: Callable[P, T], asynchronous: Callable[P, Awaitable[T]] | None, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Run ``sync`` in a sync caller, or ``asynchronous`` in an async one. Raises ``CallerCancelled``."""
        job = _job_for(sync, asynchronous, *args, **kwargs)
        self.offer(job)
        outcome = await outcome_of(job)
        if not outcome.cancelled():
            return outcome.result()
        # The job was withdrawn, because the caller has left.
        if not self.continues_after_leaving:
            raise CallerCancelled
        return await self.call_in_background(sync, asynchronous, *args, **kwargs)

    async def call_in_background[**P, T](
        self, sync: Callable[P, T], asynchronous: Callable[P, Awaitable[T]] | None, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Like ``call``, but also after the caller has left: in another thread, or in another task on its loop."""
        job = _job_for(sync, asynchronous, *args, **kwargs)
        self._do_in_background(job)
        outcome = await outcome_of(job)
        if outcome.cancelled():
            raise CallerCancelled
        return outcome.result()

    def blocks(self, other: WaitingCaller) -> bool:
        """Whether this caller is sync code that holds up the event loop of the other one while it waits."""
        return isinstance(self, SyncCaller) and isinstance(other, AsyncCaller) and self.loop is other.loop

    def offer(self, job: CallerJob[Any]) -> None:
        """Hand a job to the caller. The job is cancelled if the caller leaves before it begins."""
        with self._lock:
            self._jobs.append(job)
            if self.left:
                job.outcome.cancel()
        if job.is_concurrent:
            self._do_in_background(job)
        else:
            self.send(job)

    def running_jobs(self) -> set[CallerJob[Any]]:
        """The jobs that the caller is busy with, and that a further one would have to wait for."""
        return {job for job in self._jobs if job.outcome.running() and not job.is_concurrent}

    def in_context[T](self, job: CallerJob[T]) -> CallerJob[T]:
        """A copy of a sync job that has this caller's context variables, whichever caller does it."""
        return replace(job, run=partial(self._context.copy().run, job.run))

    def start_in_background(self, job: CallerJob[Any]) -> None:
        """Begin a job in the caller's context, also if the caller has left."""
        self._do_in_background(job)

    @abstractmethod
    def send(self, message: _Message) -> None:
        """Wake the caller, from any thread."""

    @abstractmethod
    def _do_in_background(self, job: CallerJob[Any]) -> None:
        """Begin a job without the waiting thread or task."""

    def _leave(self) -> None:
        """Record that the caller no longer waits, and withdraw the jobs that have not begun."""
        with self._lock:
            self.left = True
            for job in self._jobs:
                job.outcome.cancel()


def _job_for[**P, T](
    sync: Callable[P, T], asynchronous: Callable[P, Awaitable[T]] | None, *args: P.args, **kwargs: P.kwargs
) -> CallerJob[T]:
    arun = partial(asynchronous, *args, **kwargs) if asynchronous else None
    return CallerJob(partial(sync, *args, **kwargs), arun)


async def outcome_of[T](job: CallerJob[T]) -> asyncio.Future[T]:
    """Wait until a job is done or withdrawn. A plain ``await`` would take its withdrawal for our own cancellation."""
    outcome = asyncio.wrap_future(job.outcome)
    # After our own cancellation nobody reads the job's error, of which asyncio would warn.
    outcome.add_done_callback(lambda _: outcome.cancelled() or outcome.exception())
    await asyncio.wait([outcome])
    return outcome


class SyncCaller[T](WaitingCaller):
    """A thread that starts a coroutine and waits for it. After ``events()`` is exhausted, ``outcome`` is done."""

    def __init__(self, submit: SubmitCoroutine, work: EngineWork[T]) -> None:
        super().__init__()
        self.transactions = DjangoTransactions.of_this_thread()
        self._inbox = SimpleQueue[_Message]()
        self.outcome: Future[T] = submit(work(self))
        self.outcome.add_done_callback(lambda _: self.send(None))

    @override
    def send(self, message: _Message) -> None:
        self._inbox.put(message)

    @override
    def _do_in_background(self, job: CallerJob[Any]) -> None:
        asyncio.get_running_loop().run_in_executor(job.threads, self._context.copy().run, job.do)

    def events(self) -> Generator[JsonObject]:
        """Do the coroutine's jobs, and yield its events, until it ends."""
        try:
            while (message := self._inbox.get()) is not None:
                if isinstance(message, CallerJob):
                    message.do()
                else:
                    yield message
        finally:
            self._leave()

    def wait(self, show: Callable[[JsonObject], None] = lambda _: None) -> T:
        """Wait for the coroutine, pass its events to ``show``, and return its result."""
        with closing(self.events()) as events:
            for event in events:
                show(event)
        return self.outcome.result()


class AsyncCaller[T](WaitingCaller):
    """A task that starts a coroutine and waits for it. Other tasks on its loop do the jobs, one after the other.

    Unlike a thread, it can give up a job whose coroutine has ended, as after a timeout.
    """

    def __init__(self, submit: SubmitCoroutine, work: EngineWork[T]) -> None:
        super().__init__()
        self._loop = asyncio.get_running_loop()
        self._events = asyncio.Queue[JsonObject | None]()
        self._doing: list[asyncio.Task[None]] = []
        # Held by the task whose job is running.
        self._turn = asyncio.Lock()
        self.outcome: Future[T] = submit(work(self))
        self.outcome.add_done_callback(lambda _: self.send(None))

    @override
    def send(self, message: _Message) -> None:
        try:
            self._loop.call_soon_threadsafe(self._receive, message)
        except RuntimeError:  # The caller's loop is closed.
            if isinstance(message, CallerJob):
                message.outcome.cancel()

    @override
    def _do_in_background(self, job: CallerJob[Any]) -> None:
        # Every job gets a task of its own. Unlike ``offer``, this does not withdraw the job if the caller has left.
        self.send(job)

    async def events(self) -> AsyncGenerator[JsonObject]:
        """Yield the coroutine's events, until it ends."""
        try:
            while (event := await self._events.get()) is not None:
                yield event
        finally:
            self._leave()

    async def wait(self, show: Callable[[JsonObject], None] = lambda _: None) -> T:
        """Wait for the coroutine, pass its events to ``show``, and return its result."""
        async for event in self.events():
            show(event)
        return self.outcome.result()

    async def wait_for_cleanup(self) -> T:
        """Like ``wait``, also within a cancelled scope of anyio, which would cancel each ``await`` again.

        Starlette cancels a response in that way. A further ``Task.cancel()`` still ends the wait.
        """
        with anyio.CancelScope(shield=True):
            await self.wait()
        return self.outcome.result()

    def _receive(self, message: _Message) -> None:
        """On the caller's loop, start a job in a task of its own, or pass any other message to ``events``."""
        if isinstance(message, CallerJob):
            doing = asyncio.create_task(self._do(message), context=self._context.copy())
            # A loop that shuts down cancels its tasks, and the coroutine must not wait for their jobs.
            doing.add_done_callback(lambda _: message.outcome.cancel())
            self._doing.append(doing)
            return
        self._events.put_nowait(message)
        if message is None:
            # The coroutine has ended, so nothing needs the outcome of a job that is still running.
            for doing in self._doing:
                doing.cancel()

    async def _do(self, job: CallerJob[Any]) -> None:
        async with nullcontext() if job.is_concurrent else self._turn:
            await job.ado()


def is_on_loop() -> bool:
    """Whether the calling code runs on an event loop."""
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False


def blocking[**P, T](method: Callable[P, Coroutine[object, object, T]]) -> Callable[P, T]:
    """Make a sync function of an async one. It has its own thread and loop, so it also works in a notebook."""

    @wraps(method)
    def twin(*args: P.args, **kwargs: P.kwargs) -> T:
        with closing(asyncio.new_event_loop()) as loop:
            task = loop.create_task(method(*args, **kwargs))
            ended = threading.Event()

            def run() -> None:
                # ``task.result()`` raises the task's exception in the caller's thread.
                with suppress(BaseException):
                    loop.run_until_complete(task)
                ended.set()

            # Python joins an executor's threads at exit, even if only a daemon thread waits for their result.
            threading.Thread(target=run, daemon=True).start()
            try:
                ended.wait()
            finally:
                # After Ctrl-C the task still runs.
                loop.call_soon_threadsafe(task.cancel)
                ended.wait()
            return task.result()

    return twin
