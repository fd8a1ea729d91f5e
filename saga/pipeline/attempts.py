"""A worker's attempts at calls, undos and probes: their time limits, their threads, and their results that come late.

Blocking code runs in a pool that belongs to its function. So a provider that hangs can use up only the threads of its
own tools, and none of those that the application or Countermand itself needs.

The time limit of a call is for its provider. It does not run while the tool's code waits for a thread, or for the
application's busy event loop::

    the activity starts          the tool's code starts                  no response
            |---- up to the allowance ----|---------- the tool's timeout ----------|

Temporal gives the activity both. If the code has not started within the allowance, it is withdrawn, and the call is
known to have had no effect.

A thread can't be cancelled, so an attempt may take effect after Temporal abandons it. The worker therefore tracks each
such attempt until its code returns, and reports a late result to the saga, which then undoes the effect.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Coroutine
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from datetime import timedelta
from typing import override

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.model.default_timeouts import (
    HEARTBEAT_TIMEOUT,
    HOLD_LATE,
    LANDS_WITHIN,
    RETRY_ACTIVITY,
    RetryActivityInput,
)
from countermand.saga.model.errors import FaultKind, NotCalled, NotStarted, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import LATE
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import FrozenModel, JsonObject, StepContext
from countermand.saga.pipeline.http_and_network_errors import causes

_logger = logging.getLogger("countermand")


THREADS = 128
"""The most threads of one tool's call, undo, probe or price in a worker. They are started as they are needed."""

_THREAD_NAME = "countermand-tool"

CALLER_LEFT = "not run, because its caller stopped waiting"

_CLEAN_UP_SECONDS = 0.25
"""How long a cancelled attempt may take to end. If it takes longer, it counts as late."""

_RETRY_SECONDS = 5


@dataclass
class _CurrentAttempt:
    """The attempt that the calling code belongs to.

    Attributes:
        tool: Its tool.
        threads: The pool for its blocking code.
        timeout: Interrupts the attempt.
        limit: The seconds that its code may take; None if there is no limit.
        allowance: The seconds for which its code may still wait to start, without using up that limit.
    """

    tool: ToolSpec
    threads: Executor
    timeout: asyncio.Timeout
    limit: float | None
    allowance: float


_current_attempt: ContextVar[_CurrentAttempt | None] = ContextVar("running_attempt", default=None)
_is_followed: ContextVar[bool] = ContextVar("followed", default=False)
"""Whether the calling code is part of an attempt that ``AttemptSupervisor.follow`` follows to its real end."""


class LateResult(FrozenModel):
    """What an attempt returned after it was given up."""

    tool: str
    call: StepContext
    result: JsonObject

    @property
    def workflow_id(self) -> str:
        """The id of the workflow that hands it to its saga. It names the attempt, so a repeated start is harmless."""
        return f"{LATE}{self.call.step_id}/{self.call.attempt}"

    def as_input(self) -> RetryActivityInput:
        """The input of that workflow."""
        return RetryActivityInput(activity=HOLD_LATE, args=(self,))


class _FreshThreads(ThreadPoolExecutor):
    """A bounded pool that runs each function on a new thread, so that none inherits another's thread-local state.

    A framework resets a thread's database connection between its requests, but nothing would do so in our threads. One
    broken connection would fail every later undo there.
    """

    @override
    def submit[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        def on_new_thread() -> T:
            with ThreadPoolExecutor(1, _THREAD_NAME) as thread:
                return thread.submit(fn, *args, **kwargs).result()

        return super().submit(on_new_thread)


class AttemptSupervisor:
    """The attempts of one worker, until they really end: a thread can't be cancelled, and a process can be paused."""

    def __init__(self) -> None:
        self._threads = dict[str, Executor]()
        # The step key of each attempt that may still have its effect.
        self._followed: dict[asyncio.Task[JsonObject], str] = {}
        # The event loop keeps only weak references to tasks.
        self._reports: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def limited(
        self, tool: ToolSpec, operation: str, limit: timedelta | None, allowance: timedelta, *, reuses_threads: bool
    ) -> AsyncGenerator[None]:
        """Run the body with its function's threads, and interrupt it with ``ToolUnavailable`` at its time limit.

        An activity would learn only from its next heartbeat that Temporal has given it up. Until then it could begin a
        call that the provider can't tell from a valid one.

        Args:
            tool: The tool whose code runs.
            operation: Which of its functions runs.
            limit: How long that code may take; None for no limit.
            allowance: How long it may wait to start.
            reuses_threads: Whether it may get a thread that has run this function before.
        """
        seconds = None if limit is None else limit.total_seconds()
        timeout = asyncio.timeout(seconds)
        function = f"{operation} {tool.name}"
        if function not in self._threads:
            pool = ThreadPoolExecutor if reuses_threads else _FreshThreads
            self._threads[function] = pool(THREADS, _THREAD_NAME)
        threads = self._threads[function]
        running = _CurrentAttempt(tool, threads, timeout, limit=seconds, allowance=allowance.total_seconds())
        try:
            async with timeout:
                with bound(_current_attempt, running):
                    yield
        except TimeoutError as error:
            if not timeout.expired():
                # The tool's own code has raised this.
                raise
            raise ToolUnavailable(f"no answer within {limit}") from error

    def may_still_land(self, call: StepContext) -> bool:
        """Whether this worker still runs an attempt at a step, or a late attempt's effect may not be visible yet."""
        return call.step_id in self._followed.values()

    def is_running(self, call: StepContext) -> bool:
        """Whether the code of an attempt at a step has not returned yet, although it may have been given up."""
        return any(step_id == call.step_id and not task.done() for task, step_id in self._followed.items())

    async def follow(self, tool: ToolSpec, call: StepContext, attempt: Coroutine[None, None, JsonObject]) -> JsonObject:
        """Make an attempt in a task of its own, which outlives the activity if its code can't be cancelled.

        If the attempt is cancelled and returns a result all the same, that result is reported to its saga.

        Raises:
            NotCalled: The attempt was cancelled before its code started, so it certainly had no effect.
        """
        loop = asyncio.get_running_loop()
        # From this moment on, Temporal may have given the attempt up without this worker's knowledge.
        late_after = loop.time() + HEARTBEAT_TIMEOUT.total_seconds()

        with bound(_is_followed, value=True):
            task = asyncio.create_task(attempt, name=tool.name)
        self._followed[task] = call.step_id
        # The callback reads ``late_after`` only when the task ends, so it sees the change below.
        task.add_done_callback(lambda _: self._stop_following(tool, call, task, is_late=loop.time() > late_after))

        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            task.cancel()
            late_after = min(late_after, loop.time() + _CLEAN_UP_SECONDS)
            report = asyncio.create_task(_report_if_done(tool.name, call, task))
            self._reports.add(report)
            report.add_done_callback(self._reports.discard)

            await asyncio.wait([task], timeout=_CLEAN_UP_SECONDS)
            error = _error_of(task)
            if isinstance(error, NotCalled):
                # This makes the step refused. After the cancel itself, its outcome would be unknown.
                raise error from None
            raise

    def _stop_following(
        self, tool: ToolSpec, call: StepContext, ended: asyncio.Task[JsonObject], *, is_late: bool
    ) -> None:
        """Stop counting an attempt as one that may still land: at once, or after its window if it has ended late.

        The window is the time in which finding no effect proves nothing: minutes if a request may be on its way
        (``late_window``), and less if the provider may only be slow to show a change (``visible_within``).
        """
        # The provider knows a call that it has accepted as pending. A call that was not made has no effect.
        has_no_hidden_effect = isinstance(_error_of(ended), StillPending | NotCalled)
        # A cancel ends a coroutine, but not a write that it has handed to a thread or a driver.
        needs_window = tool.lands_at_once and _was_interrupted(ended)
        if has_no_hidden_effect or not (is_late or needs_window):
            del self._followed[ended]
            return
        # The saga counts the window from when it gave the attempt up, which may have been long before the attempt's
        # end. So this worker counts it again from now, and ``may_still_land`` delays the saga's last recheck.
        window = tool.late_window(call) if _got_no_response(ended) else tool.visible_within
        if needs_window:
            window += LANDS_WITHIN
        asyncio.get_running_loop().call_later(window.total_seconds(), self._followed.pop, ended)


def _error_of(attempt: asyncio.Task[JsonObject]) -> BaseException | None:
    """The exception that an attempt has raised; None if it is still running, was cancelled, or has returned."""
    if not attempt.done() or attempt.cancelled():
        return None
    return attempt.exception()


def _was_interrupted(attempt: asyncio.Task[JsonObject]) -> bool:
    """Whether an attempt's code was cancelled, as by a time limit."""
    error = _error_of(attempt)
    if error is None:
        return attempt.cancelled()
    return attempt.cancelling() > 0 or any(isinstance(cause, asyncio.CancelledError) for cause in causes(error, None))


def _got_no_response(attempt: asyncio.Task[JsonObject]) -> bool:
    """Whether an attempt has ended with neither a result nor a refusal, so that its request may be on its way."""
    if attempt.cancelled():
        return True
    error = attempt.exception()
    if isinstance(error, ToolUnavailable):
        return error.kind is not FaultKind.REJECTED
    return error is not None and not isinstance(error, ToolRefused)


# Code that runs in another thread, or on another event loop.


def tool_of_attempt() -> ToolSpec | None:
    """The tool of the running attempt; None outside an attempt."""
    running = _current_attempt.get()
    return None if running is None else running.tool


def threads_of_attempt() -> Executor | None:
    """The pool for the blocking code of the running attempt; None outside an attempt."""
    running = _current_attempt.get()
    return None if running is None else running.threads


async def in_thread[T](function: Callable[[], T]) -> T:
    """Run a blocking function in a thread. Within an attempt, the thread is from the pool of that attempt's tool."""
    if (threads := threads_of_attempt()) is None:
        return await asyncio.to_thread(function)
    return await _outcome_of(threads.submit(copy_context().run, function))


async def await_call[T](outcome: Future[T], started: Future[None], interrupt: Callable[[], None] | None = None) -> T:
    """Wait for the code of a tool's call, which runs elsewhere. Its time limit counts from when it has ``started``.

    At that limit, ``interrupt`` is called to stop the code. Any other cancel lets it finish with a result.

    Raises:
        NotCalled: The code was withdrawn before it started; ``NotStarted`` if its allowance was used up.
    """
    try:
        await _await_start(outcome, started)
    except asyncio.CancelledError:
        # ``Future.cancel`` succeeds only if the code has not started, and then it never will.
        if outcome.cancel():
            raise NotCalled(CALLER_LEFT) from None
        # Code that has started can't be stopped. An attempt that is followed still needs its result.
        if not _is_followed.get():
            raise

    try:
        return await _outcome_of(outcome, interrupt)
    except asyncio.CancelledError:
        if outcome.cancelled():
            raise NotCalled(CALLER_LEFT) from None
        raise


async def _await_start[T](outcome: Future[T], started: Future[None]) -> None:
    """Wait for a call's code to start, with the attempt's time limit suspended. Raises ``NotStarted``."""
    running = _current_attempt.get()
    if running is None or not running.allowance or running.limit is None:
        # There is no time limit to suspend, or no allowance: a repeat of an unanswered call has none.
        return
    # An attempt has its allowance only once. Any later wait counts against its time limit.
    allowance = running.allowance
    running.allowance = 0

    running.timeout.reschedule(None)
    await asyncio.wait([_done(started), _done(outcome)], timeout=allowance, return_when=asyncio.FIRST_COMPLETED)
    # ``Future.cancel`` succeeds only if the code has not started, and then it never will.
    if not outcome.done() and outcome.cancel():
        raise NotStarted(f"not run, because its process was too busy to start it within {allowance:g} s")
    running.timeout.reschedule(asyncio.get_running_loop().time() + running.limit)


async def _outcome_of[T](work: Future[T], interrupt: Callable[[], None] | None = None) -> T:
    """Wait for work in another thread, and return its result.

    A cancel withdraws work that has not started. Work that has started can't be stopped. An attempt that is followed
    then ignores the cancel, because it has to report a late result.
    """
    done = _done(work)
    while not done.done():
        try:
            await asyncio.wait([done])
        except asyncio.CancelledError:
            was_withdrawn = work.cancel()
            if was_withdrawn or not _is_followed.get():
                raise
            running = _current_attempt.get()
            if interrupt is not None and running is not None and running.timeout.expired():
                interrupt()
    if work.cancelled():
        raise asyncio.CancelledError
    return work.result()


def _done[T](work: Future[T]) -> asyncio.Future[None]:
    """A future of this event loop that ends when ``work`` does, and is only for waiting.

    ``wrap_future(work)`` would copy the work's error too, and asyncio warns of an error that is never retrieved.
    """
    ended = Future[None]()
    work.add_done_callback(lambda _: ended.set_result(None))
    return asyncio.wrap_future(ended)


# Results that come after Temporal has given their attempts up.


async def _report_if_done(tool: str, call: StepContext, attempt: asyncio.Task[JsonObject]) -> None:
    """Wait for the real end of an attempt that was cancelled. If it returns a result, report that to its saga."""
    await asyncio.wait([attempt])
    if attempt.cancelled() or attempt.exception() is not None:
        return
    _logger.warning(
        "%s (%s) had its effect after its attempt was given up: if it is often that slow, raise its timeout=",
        tool,
        call.step_id,
    )
    await report_late(activity.client(), LateResult(tool=tool, call=call, result=attempt.result()))


async def report_late(client: Client, late: LateResult) -> None:
    """Start a workflow that undoes an effect whose result the saga missed. Retries while Temporal is unreachable."""
    while True:
        try:
            await _start_late_undo(client, late)
        except RPCError as error:
            _logger.error(  # noqa: TRY400 - each retry would repeat the traceback
                "the late effect of %s could not be reported: %s", late.call.step_id, error
            )
            if error.status is RPCStatusCode.NOT_FOUND:
                # The saga's history is gone, which no retry changes.
                return
            await asyncio.sleep(_RETRY_SECONDS)
        else:
            return


async def _start_late_undo(client: Client, late: LateResult) -> None:
    """Start the workflow that hands a late result to its saga."""
    # The workflow goes to the saga's queue, because this activity's own queue may serve no workflows.
    saga = await client.get_workflow_handle(late.call.saga_id).describe()
    with suppress(WorkflowAlreadyStartedError):
        await client.start_workflow(RETRY_ACTIVITY, late.as_input(), id=late.workflow_id, task_queue=saga.task_queue)
