"""The activities of a step, as its workflow schedules them: price, read, forward call, probe and undo."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import TypeVar

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.journal import slim
from countermand.saga.execution.step import Step
from countermand.saga.model.activity_inputs import (
    NOT_LOST,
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
    read_name,
)
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.in_workflow import despite_late_heartbeats, missed_heartbeat
from countermand.saga.model.policy import Money
from countermand.saga.model.retries import (
    CALL_TIMEOUT,
    HEARTBEAT_TIMEOUT,
    PROBE_ATTEMPTS,
    SLOW_HEARTBEAT_TIMEOUT,
)
from countermand.saga.model.sizes import INLINE_BYTES
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject, ProbeAnswer, Snapshot
from countermand.saga.model.wording import NOT_AVAILABLE, as_one_line, for_developer

T = TypeVar("T")

_WAIT = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
"""The workflow waits for a cancelled call, which may still have its effect."""

_CALLER_GONE = timedelta(seconds=3)
"""How long an undo or a probe waits for the process that made its call, before another process may run it."""

_ONLY_ATTEMPT_LOST_AFTER = timedelta(seconds=10)
"""The least heartbeat timeout of a call with one attempt. It is longer, because a timeout rolls the saga back."""

_CALLER_WAITS = timedelta(seconds=10)
"""How long a saga's caller waits for the retries of an undo, in addition to the time of one attempt."""


async def call_forward(step: Step, *, max_attempts: int) -> StepOutput:
    """Run the forward call; its activity id is ``step:<n>``. Raises ``ActivityError``."""
    execution = step.tool.execution
    # Temporal takes 0 for no limit.
    attempts = max(1, (execution.max_attempts or max_attempts) - step.stray_attempt) if step.tool.repeatable else 1
    queue = step.call.queue
    request = step.call.request
    # Where no other process could repeat the call, wait longer: a tool that holds the GIL holds up its heartbeats too.
    can_be_repeated_elsewhere = step.adoptable and attempts > 1
    patience = _ONLY_ATTEMPT_LOST_AFTER if can_be_repeated_elsewhere else max(_ONLY_ATTEMPT_LOST_AFTER, step.lease)
    silence = HEARTBEAT_TIMEOUT if attempts > 1 and (step.adoptable or not queue) else patience
    try:
        return await _start_forward(step, attempts=attempts, silence=silence, patience=patience)
    except ActivityError as error:
        is_wanted = not (step.stopped or step.withdrawn or step.orphaned or workflow.cancellation_reason() is not None)
        if not (is_wanted and queue == step.call.queue and missed_heartbeat(error)):
            raise
        # A run that has adopted the call does not know what the lost run has received.
        if queue is not None and attempts == 1 and request == step.call.request:
            return await _send_again_if_lost(step, error, silence=silence)
        if silence != HEARTBEAT_TIMEOUT:
            raise
    # Its workers may be slow, and not dead.
    step.stray_attempt = True
    return await _start_forward(step, attempts=1, silence=SLOW_HEARTBEAT_TIMEOUT, patience=patience)


async def _send_again_if_lost(step: Step, unanswered: ActivityError, *, silence: timedelta) -> StepOutput:
    """Make a call that has no further attempt, if its process confirms that it has never received the call.

    Under load, Temporal may record that a worker has taken a task, and then fail to deliver it.

    Raises:
        ActivityError: ``unanswered``, unless the call was lost; otherwise that of the call.
    """
    try:
        return await _start_forward(step, attempts=1, silence=silence, patience=_CALLER_GONE, if_lost=True)
    except ActivityError as error:
        step.caller_gone = _was_not_taken(error)
        if step.caller_gone or (isinstance(error.cause, ApplicationError) and error.cause.type == NOT_LOST):
            raise unanswered from unanswered.cause
        raise


async def _start_forward(
    step: Step, *, attempts: int, silence: timedelta, patience: timedelta, if_lost: bool = False
) -> StepOutput:
    """Run the activity of a call.

    Args:
        step: The call's step.
        attempts: The most attempts.
        silence: The heartbeat timeout.
        patience: How long the call waits on the queue of a single process.
        if_lost: As in ``StepInput``.
    """
    given = StepInput(
        call=step.call,
        args=step.args,
        snapshot=step.snapshot,
        repeated=step.stray_attempt,
        sending=step.sendings,
        if_lost=if_lost,
    )
    if step.call.queue is not None:
        step.sendings += 1
    step.attempts = workflow.start_activity(
        step.tool.name,
        given,
        result_type=StepOutput,
        activity_id=f"{STEP}{step.no}",
        summary=step.summary,
        task_queue=step.call.queue,
        schedule_to_start_timeout=patience if step.call.queue else None,
        # The worker enforces the tool's timeout. The rest is its allowance to start the tool's code. With more than the
        # heartbeat timeout, a worker that is cut off could start that code after the attempt was given up.
        start_to_close_timeout=step.tool.execution.timeout + silence,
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
        StepInput(call=step.call, args=step.args, snapshot=step.snapshot, left_out=step.left_out),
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


async def call_read(step: Step) -> Snapshot:
    """Read the object that a call is about to update.

    Raises:
        ToolRefused: It can't be read, or no undo could restore it.
    """
    read: Callable[..., Awaitable[Snapshot]] = partial(
        workflow.execute_activity,
        read_name(step.tool),
        StepInput(call=step.call, args=step.args),
        result_type=Snapshot,
        summary=f"the value before step {step.no}",
        start_to_close_timeout=CALL_TIMEOUT,
        retry_policy=_retries(PROBE_ATTEMPTS),
    )

    async def execute(**where: object) -> Snapshot:
        return await despite_late_heartbeats(partial(read, **where))

    try:
        return await _preferring_caller(step, execute)
    except ActivityError as error:
        failure = error.cause
        if isinstance(failure, ApplicationError) and failure.type == REFUSED:
            raise ToolRefused(f"not run: {failure.message}") from error
        raise ToolRefused(for_developer("not run: its object can't be read", as_one_line(str(failure)))) from error


async def call_price(tool: AnyTool, args: JsonObject) -> Money | None:
    """What a call would cost; None if the tool has no price.

    Raises:
        ToolRefused: The price could not be read.
    """
    if tool.price is None:
        return None
    price = partial(
        workflow.execute_activity,
        price_name(tool),
        PriceInput(args=args),
        result_type=Money,
        summary=f"what does {tool.name} cost?",
        start_to_close_timeout=CALL_TIMEOUT,
        retry_policy=_retries(PROBE_ATTEMPTS),
    )
    try:
        return await despite_late_heartbeats(price)
    except ActivityError as error:
        failure = error.cause
        reason = failure.message if isinstance(failure, ApplicationError) and failure.type == REFUSED else NOT_AVAILABLE
        raise ToolRefused(f"its price can't be determined: {reason}") from error


def _undo_input(step: Step, attempt: int, *, spent: bool, overwrite: str | None) -> UndoInput:
    """The input of a step's compensation, without arguments and result if these are large."""
    (given,) = slim([step.recorded()], INLINE_BYTES)
    if step.check is not None and (step.tool.undoes_by_key or step.tool.probe):
        # A late attempt may have created another resource than the result names.
        left_out = given.left_out and given.left_out.model_copy(update={"result": None})
        given = given.model_copy(update={"result": None, "left_out": left_out})
    reference = step.wait.pending.reference if step.wait else None
    of_undo = {"key": step.undo_key, "undo_reference": reference, "attempt": attempt, "overwrite": overwrite}
    return UndoInput(
        tool=given.tool,
        call=step.call.model_copy(update=of_undo),
        args=given.args | {"spent": True} if spent else given.args,
        result=given.result,
        snapshot=given.snapshot,
        left_out=given.left_out,
        check=step.check,
    )


async def call_undo(
    step: Step, *, attempt: int | None = None, spent: bool = False, overwrite: str | None = None
) -> UndoOutput:
    """Run the compensation; its activity id is ``step:<n>:undo``, its key ends so too. Raises ``ActivityError``.

    Args:
        step: The step to undo.
        attempt: Makes only the attempt of this number; by default it is retried for as long as a caller can wait.
        spent: For a reservation against a daily limit: whether it has to stay counted.
        overwrite: As in ``StepContext``.
    """
    undo = partial(
        workflow.execute_activity,
        step.tool.undo_name or step.tool.name,
        _undo_input(step, attempt or 1, spent=spent, overwrite=overwrite),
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
            if not _was_not_taken(error):
                raise
            step.caller_gone = True
    return await execute()


def _was_not_taken(error: ActivityError) -> bool:
    return isinstance(error.cause, ActivityTimeout) and error.cause.type is TimeoutType.SCHEDULE_TO_START


def _retries(attempts: int, *, first_pause: float = 0.2) -> RetryPolicy:
    """Retries whose pauses double, from ``first_pause`` to at most 5 seconds."""
    return RetryPolicy(
        initial_interval=timedelta(seconds=first_pause),
        maximum_interval=timedelta(seconds=5),
        maximum_attempts=attempts,
    )
