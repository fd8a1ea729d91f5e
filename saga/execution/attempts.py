"""A worker's attempts at calls, undos and probes: their time limits, their threads, and their results that come late.

Blocking code runs in a pool that belongs to its function. So a provider that hangs can use up only the threads of its
own tools, and none of those that the application or Countermand itself needs.

The time limit of a call is for its provider. It does not run while the tool's code waits for a thread, or for the
application's busy event loop::

    the activity starts          the tool's code starts                  no answer
            |---- up to the allowance ----|---------- the tool's timeout ----------|

Temporal gives the activity both. If the code has not started within the allowance, it is withdrawn, and the call is
known to have had no effect.
"""

import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from datetime import timedelta
from typing import TypeVar

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.model.errors import NotCalled, NotStarted, ToolRefused, ToolUnavailable
from countermand.saga.model.ids import LATE
from countermand.saga.model.pending import StillPending
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT, HOLD_LATE, RETRY_ACTIVITY, Retry
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import Frozen, JsonObject, StepContext

T = TypeVar("T")

THREADS = 128
"""The most threads of one tool's call, undo, probe or price in a worker. They are started as they are needed."""

CALLER_LEFT = "not run, because its caller stopped waiting"

_CLEAN_UP_SECONDS = 0.25
_RETRY_SECONDS = 5


@dataclass
class _Running:
    """The attempt that the calling code belongs to.

    Attributes:
        limit: The seconds that its code may take; None if there is no limit.
        allowance: The seconds for which its code may still wait to start, without using up that limit.
    """

    threads: Executor
    timeout: asyncio.Timeout
    limit: float | None
    allowance: float


_running: ContextVar[_Running | None] = ContextVar("running_attempt", default=None)
_followed: ContextVar[bool] = ContextVar("followed", default=False)


class LateResult(Frozen):
    """What an attempt returned after it was given up."""

    tool: str
    call: StepContext
    result: JsonObject


class Attempts:
    """The attempts of one worker, until they really end: a thread can't be cancelled, and a process can be paused."""

    def __init__(self) -> None:
        self._threads = defaultdict[str, Executor](lambda: ThreadPoolExecutor(THREADS, "countermand-tool"))
        self._followed: dict[asyncio.Task[JsonObject], str] = {}
        self._reports: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def limited(self, limit: timedelta | None = None, *, may_wait: bool = False) -> AsyncGenerator[None]:
        """Run the body of an activity with its threads, and interrupt it with ``ToolUnavailable`` at its time limit.

        An attempt would learn only from its next heartbeat that Temporal has given it up. Until then it could begin a
        call that the provider can't tell from a valid one.

        Args:
            limit: How long the tool's code may take; by default as long as the activity.
            may_wait: Whether the rest of the activity's time is an allowance for that code to start.
        """
        info = activity.info()
        whole = info.start_to_close_timeout
        limit = whole and min(whole, limit or whole)
        seconds = limit.total_seconds() if limit else None
        allowance = (whole - limit).total_seconds() if may_wait and whole and limit else 0
        timeout = asyncio.timeout(seconds)
        try:
            async with timeout:
                with bound(_running, _Running(self._threads[info.activity_type], timeout, seconds, allowance)):
                    yield
        except TimeoutError as error:
            if not timeout.expired():
                raise
            raise ToolUnavailable(f"no answer within {limit}") from error

    def may_still_land(self, call: StepContext) -> bool:
        """Whether this worker still runs an attempt at a step, or a late one's effect may not be visible yet."""
        return call.step_key in self._followed.values()

    async def follow(self, tool: AnyTool, call: StepContext, attempt: Coroutine[None, None, JsonObject]) -> JsonObject:
        """Make an attempt. If it is cancelled and returns a result all the same, that is reported to its saga."""
        loop = asyncio.get_running_loop()
        late_after = loop.time() + HEARTBEAT_TIMEOUT.total_seconds()

        def forget(ended: asyncio.Task[JsonObject]) -> None:
            is_settled = isinstance(_error_of(ended), StillPending | NotCalled)
            if loop.time() > late_after and not is_settled:
                # The saga counts the window from when it gave the attempt up, which may have been long before its end.
                window = tool.late_window if _got_no_answer(ended) else tool.lag_window
                loop.call_later(window.total_seconds(), self._followed.pop, ended)
            else:
                del self._followed[ended]

        with bound(_followed, value=True):
            task = asyncio.create_task(attempt, name=tool.name)
        self._followed[task] = call.step_key
        task.add_done_callback(forget)
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            task.cancel()
            late_after = min(late_after, loop.time() + _CLEAN_UP_SECONDS)
            report = asyncio.create_task(_report(tool.name, call, task))
            self._reports.add(report)
            report.add_done_callback(self._reports.discard)
            await asyncio.wait([task], timeout=_CLEAN_UP_SECONDS)
            if isinstance(withdrawn := _error_of(task), NotCalled):
                raise withdrawn from None
            raise


def _error_of(attempt: asyncio.Task[JsonObject]) -> BaseException | None:
    return attempt.exception() if attempt.done() and not attempt.cancelled() else None


def _got_no_answer(attempt: asyncio.Task[JsonObject]) -> bool:
    """Whether an attempt has ended with neither a result nor a refusal, so that its request may be on its way."""
    return attempt.cancelled() or not isinstance(attempt.exception(), ToolRefused | None)


# Code that runs in another thread, or on another event loop.


def threads_of_attempt() -> Executor | None:
    """The pool for the blocking code of the running attempt; None outside an attempt."""
    return (running := _running.get()) and running.threads


async def in_thread(function: Callable[[], T]) -> T:
    """Run a blocking function in a thread, which is one of its own pool if it is part of an attempt."""
    if (threads := threads_of_attempt()) is None:
        return await asyncio.to_thread(function)
    return await _outcome_of(threads.submit(copy_context().run, function))


async def call_in_thread(function: Callable[[], T]) -> T:
    """Like ``in_thread``, for the whole code of a tool's call. Raises as ``await_call``."""
    if (threads := threads_of_attempt()) is None:
        return await asyncio.to_thread(function)
    started = Future[None]()

    def run() -> T:
        started.set_result(None)
        return function()

    return await await_call(threads.submit(copy_context().run, run), started)


async def await_call(outcome: Future[T], started: Future[None]) -> T:
    """Wait for the code of a tool's call, which runs elsewhere. Its time limit counts from when it has ``started``.

    Raises:
        NotCalled: It was withdrawn before it started; ``NotStarted`` if that is because its allowance was used up.
    """
    try:
        await _await_start(outcome, started)
    except asyncio.CancelledError:
        if outcome.cancel():
            raise NotCalled(CALLER_LEFT) from None
        if not _followed.get():
            raise
    try:
        return await _outcome_of(outcome)
    except asyncio.CancelledError:
        if outcome.cancelled():
            raise NotCalled(CALLER_LEFT) from None
        raise


async def _await_start(outcome: Future[T], started: Future[None]) -> None:
    running = _running.get()
    if running is None or not running.allowance or running.limit is None:
        return
    allowance = running.allowance
    running.allowance = 0
    running.timeout.reschedule(None)
    await asyncio.wait([_done(started), _done(outcome)], timeout=allowance, return_when=asyncio.FIRST_COMPLETED)
    if not outcome.done() and outcome.cancel():
        raise NotStarted(f"not run, because its process was too busy to start it within {allowance:g} s")
    running.timeout.reschedule(asyncio.get_running_loop().time() + running.limit)


async def _outcome_of(work: Future[T]) -> T:
    """Wait for work. A cancel withdraws it, unless it has started. Then an attempt that is followed waits on."""
    done = _done(work)
    while not done.done():
        try:
            await asyncio.wait([done])
        except asyncio.CancelledError:
            if work.cancel() or not _followed.get():
                raise
    if work.cancelled():
        raise asyncio.CancelledError
    return work.result()


def _done(work: Future[T]) -> asyncio.Future[None]:
    """A future of this loop that ends with another thread's. Unlike ``wrap_future``, it has no error to retrieve."""
    ended = Future[None]()
    work.add_done_callback(lambda _: ended.set_result(None))
    return asyncio.wrap_future(ended)


# Results that come after Temporal has given their attempts up.


async def _report(tool: str, call: StepContext, attempt: asyncio.Task[JsonObject]) -> None:
    await asyncio.wait([attempt])
    if attempt.cancelled() or attempt.exception() is not None:
        return
    activity.logger.warning("%s (%s) had its effect after its attempt was given up", tool, call.step_key)
    await report_late(activity.client(), LateResult(tool=tool, call=call, result=attempt.result()))


async def report_late(client: Client, late: LateResult) -> None:
    """Start a workflow that undoes an effect whose result the saga missed. Retries while Temporal is unreachable."""
    call = late.call
    while True:
        try:
            # This activity's own queue may serve no workflows.
            saga = await client.get_workflow_handle(call.saga_id).describe()
            with suppress(WorkflowAlreadyStartedError):
                await client.start_workflow(
                    RETRY_ACTIVITY,
                    Retry(activity=HOLD_LATE, args=(late,)),
                    id=f"{LATE}{call.step_key}/{call.attempt}",
                    task_queue=saga.task_queue,
                )
        except RPCError as error:
            activity.logger.error("the late effect of %s could not be reported: %s", call.step_key, error)
            if error.status is not RPCStatusCode.NOT_FOUND:
                await asyncio.sleep(_RETRY_SECONDS)
                continue
        return
