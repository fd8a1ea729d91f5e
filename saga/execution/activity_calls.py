"""The activities of a step, as its workflow schedules them: price, forward call, probe and undo."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import TypeVar

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, TimeoutType, WorkflowAlreadyStartedError
from temporalio.exceptions import TimeoutError as ActivityTimeout
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.execution.journal import slim
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import (
    REFUSED,
    STEP,
    PriceInput,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
    price_name,
    probe_name,
)
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.ids import LATE
from countermand.saga.model.pending import StillPending
from countermand.saga.model.policy import Money
from countermand.saga.model.retries import (
    CALL_TIMEOUT,
    HEARTBEAT_TIMEOUT,
    HOLD_LATE,
    PROBE_ATTEMPTS,
    RETRY_ACTIVITY,
    Retry,
)
from countermand.saga.model.sizes import INLINE_BYTES
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import bound
from countermand.saga.model.types import Frozen, JsonObject, ProbeAnswer, StepContext
from countermand.saga.model.wording import NOT_AVAILABLE

T = TypeVar("T")

_WAIT = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
"""The workflow waits for a cancelled call, which may still have its effect."""

_PROCESS_GONE = timedelta(seconds=10)
"""How long a call waits on the queue of a single process."""

_CALLER_GONE = timedelta(seconds=3)
"""How long an undo or a probe waits for the process that made its call, before another process may run it."""

_ONLY_ATTEMPT_LOST_AFTER = timedelta(seconds=10)
"""The heartbeat timeout of a call with one attempt. It is longer, because a timeout rolls the saga back."""

_CALLER_WAITS = timedelta(seconds=10)
"""How long a saga's caller waits for the retries of an undo, in addition to the time of one attempt."""

_followed: ContextVar[bool] = ContextVar("followed", default=False)

_CLEAN_UP_SECONDS = 0.25
_RETRY_SECONDS = 5


async def call_forward(step: Step, *, max_attempts: int) -> StepOutput:
    """Run the forward call; its activity id is ``step:<n>``. Raises ``ActivityError``."""
    execution = step.tool.execution
    # Temporal takes 0 for no limit.
    attempts = max(1, (execution.max_attempts or max_attempts) - step.stray_attempt) if step.tool.repeatable else 1
    queue = step.call.queue
    # Where no other process could repeat the call, wait longer: a tool that holds the GIL holds up its heartbeats too.
    patience = _ONLY_ATTEMPT_LOST_AFTER if step.adoptable else max(_ONLY_ATTEMPT_LOST_AFTER, step.lease)
    silence = HEARTBEAT_TIMEOUT if attempts > 1 and (step.adoptable or not queue) else patience
    step.attempts = workflow.start_activity(
        step.tool.name,
        StepInput(call=step.call, args=step.args, repeated=step.stray_attempt),
        result_type=StepOutput,
        activity_id=f"{STEP}{step.no}",
        summary=step.summary,
        task_queue=queue,
        schedule_to_start_timeout=_PROCESS_GONE if queue else None,
        start_to_close_timeout=execution.timeout,
        heartbeat_timeout=silence,
        retry_policy=_retries(attempts),
        cancellation_type=_WAIT,
    )
    return await step.attempts


async def call_probe(step: Step) -> ProbeOutput:
    """Ask whether the forward call landed, and record its result if it did; a probe that fails means ``UNKNOWN``."""
    step.probe_unavailable = False
    probe = partial(
        workflow.execute_activity,
        probe_name(step.tool),
        StepInput(call=step.call, args=step.args, left_out=step.left_out),
        result_type=ProbeOutput,
        summary=f"did step {step.no} land?",
        start_to_close_timeout=CALL_TIMEOUT,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=_retries(1 if step.wait else PROBE_ATTEMPTS),
    )
    try:
        output: ProbeOutput = await _preferring_caller(step, probe)
    except ActivityError as error:
        step.probe_unavailable = not (isinstance(error.cause, ApplicationError) and error.cause.non_retryable)
        return ProbeOutput(answer=ProbeAnswer.UNKNOWN)
    if output.answer is ProbeAnswer.LANDED:
        step.result = output.result
    elif output.pending is not None:
        step.wait_for(output.pending)
    return output


async def call_price(tool: AnyTool, args: JsonObject) -> Money | None:
    """What a call would cost; None if the tool has no price.

    Raises:
        ToolRefused: The price could not be read.
    """
    if tool.price is None:
        return None
    try:
        return await workflow.execute_activity(
            price_name(tool),
            PriceInput(args=args),
            result_type=Money,
            summary=f"what does {tool.name} cost?",
            start_to_close_timeout=CALL_TIMEOUT,
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=_retries(PROBE_ATTEMPTS),
        )
    except ActivityError as error:
        failure = error.cause
        reason = failure.message if isinstance(failure, ApplicationError) and failure.type == REFUSED else NOT_AVAILABLE
        raise ToolRefused(f"its price can't be determined: {reason}") from error


def _undo_input(step: Step, attempt: int, *, spent: bool) -> UndoInput:
    """The input of a step's compensation, without arguments and result if these are large."""
    (given,) = slim([step.recorded()], INLINE_BYTES)
    if step.check is not None and (step.tool.undoes_by_key or step.tool.probe):
        # A late attempt may have created another resource than the result names.
        left_out = given.left_out and given.left_out.model_copy(update={"result": None})
        given = given.model_copy(update={"result": None, "left_out": left_out})
    reference = step.wait.pending.reference if step.wait else None
    return UndoInput(
        tool=given.tool,
        call=step.call.model_copy(update={"key": step.undo_key, "undo_reference": reference, "attempt": attempt}),
        args=given.args | {"spent": True} if spent else given.args,
        result=given.result,
        left_out=given.left_out,
        check=step.check,
    )


async def call_undo(step: Step, *, attempt: int | None = None, spent: bool = False) -> UndoOutput:
    """Run the compensation; its activity id is ``step:<n>:undo``, its key ends so too. Raises ``ActivityError``.

    Args:
        step: The step to undo.
        attempt: Makes only the attempt of this number; by default it is retried for as long as a caller can wait.
        spent: For a reservation against a daily limit: whether it has to stay counted.
    """
    undo = partial(
        workflow.execute_activity,
        step.tool.undo_name or step.tool.name,
        _undo_input(step, attempt or 1, spent=spent),
        result_type=UndoOutput,
        activity_id=f"{STEP}{step.no}:undo" + (":check" if step.check else ""),
        summary=f"undo of step {step.no}, {step.tool.name}",
        start_to_close_timeout=step.tool.undo_timeout,
        schedule_to_close_timeout=None if attempt else step.tool.undo_timeout + _CALLER_WAITS,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=_retries(1 if attempt else step.tool.undo_attempts, first_pause=0.5),
        cancellation_type=_WAIT,
    )
    return await _preferring_caller(step, undo)


async def _preferring_caller(step: Step, execute: Callable[..., Awaitable[T]]) -> T:
    """Run an activity in the process that made the call, or anywhere if that is gone. Environments may differ."""
    if step.call.queue is not None and not step.caller_gone:
        try:
            return await execute(task_queue=step.call.queue, schedule_to_start_timeout=_CALLER_GONE)
        except ActivityError as error:
            if not (isinstance(error.cause, ActivityTimeout) and error.cause.type is TimeoutType.SCHEDULE_TO_START):
                raise
            step.caller_gone = True
    return await execute()


def _retries(attempts: int, *, first_pause: float = 0.2) -> RetryPolicy:
    """Retries whose pauses double, from ``first_pause`` to at most 5 seconds."""
    return RetryPolicy(
        initial_interval=timedelta(seconds=first_pause),
        maximum_interval=timedelta(seconds=5),
        maximum_attempts=attempts,
    )


# Attempts that go on after Temporal gave them up: a thread can't be cancelled, and a process can be paused.


class LateResult(Frozen):
    """What an attempt returned after it was given up."""

    tool: str
    call: StepContext
    result: JsonObject


class LateAttempts:
    """Tracks a worker's attempts until they really end, which may be after Temporal has given them up."""

    def __init__(self) -> None:
        self._attempts: dict[asyncio.Task[JsonObject], str] = {}
        self._reports: set[asyncio.Task[None]] = set()

    def may_still_land(self, call: StepContext) -> bool:
        """Whether this worker still runs an attempt at a step, or a late one's effect may not be visible yet."""
        return call.step_key in self._attempts.values()

    async def run(self, tool: AnyTool, call: StepContext, attempt: Coroutine[None, None, JsonObject]) -> JsonObject:
        """Make an attempt. If it is cancelled and returns a result all the same, that is reported to its saga."""
        loop = asyncio.get_running_loop()
        late_after = loop.time() + HEARTBEAT_TIMEOUT.total_seconds()

        def forget(ended: asyncio.Task[JsonObject]) -> None:
            accepted = not ended.cancelled() and isinstance(ended.exception(), StillPending)
            if loop.time() > late_after and not accepted:
                # The saga counts the window from when it gave the attempt up, which may have been long before its end.
                window = tool.late_window if _got_no_answer(ended) else tool.lag_window
                loop.call_later(window.total_seconds(), self._attempts.pop, ended)
            else:
                del self._attempts[ended]

        with bound(_followed, value=True):
            task = asyncio.create_task(attempt, name=tool.name)
        self._attempts[task] = call.step_key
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
            raise


def _got_no_answer(attempt: asyncio.Task[JsonObject]) -> bool:
    """Whether an attempt has ended with neither a result nor a refusal, so that its request may be on its way."""
    return attempt.cancelled() or not isinstance(attempt.exception(), ToolRefused | None)


async def in_thread(function: Callable[[], T]) -> T:
    """Run a blocking function in a thread. Under ``LateAttempts.run``, wait for it even after a cancel."""
    if not _followed.get():
        return await asyncio.to_thread(function)
    cancelled = False

    def unless_cancelled() -> T:
        if cancelled:
            raise TimeoutError("the attempt was given up while it waited for a thread")
        return function()

    thread = asyncio.create_task(asyncio.to_thread(unless_cancelled))
    try:
        return await asyncio.shield(thread)
    except asyncio.CancelledError:
        cancelled = True
        return await thread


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
