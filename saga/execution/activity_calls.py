"""The activities of a step, as its workflow schedules them: price, forward call, probe and undo."""

from collections.abc import Awaitable, Callable
from datetime import timedelta
from functools import partial
from typing import TypeVar

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.slim_steps import slim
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
from countermand.saga.model.money import Money
from countermand.saga.model.retries import HEARTBEAT_TIMEOUT, PROBE_POLICY, CallPolicy
from countermand.saga.model.sizes import INLINE_BYTES
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import JsonObject, ProbeAnswer
from countermand.saga.model.wording import NOT_AVAILABLE

T = TypeVar("T")

_WAIT = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
"""The workflow waits for a cancelled call, which may still have its effect."""

_PROCESS_GONE = timedelta(seconds=10)
"""How long a call waits on the queue of a single process."""

_CALLER_GONE = timedelta(seconds=3)
"""How long an undo or a probe waits for the process that made its call, before another process may run it."""

_ONLY_ATTEMPT_LOST_AFTER = timedelta(seconds=10)
"""Giving up a call that is not repeated rolls its saga back, so a worker that only stalls gets more time."""

_CALLER_WAITS = timedelta(seconds=10)
"""How long a saga's caller waits for the retries of an undo, in addition to the time of one attempt."""


async def call_forward(step: Step, *, max_attempts: int) -> StepOutput:
    """Run the forward call; its activity id is ``step:<n>``. Raises ``ActivityError``."""
    policy = step.tool.policy
    # Temporal takes 0 for no limit.
    attempts = max(1, (policy.max_attempts or max_attempts) - step.stray_attempt) if step.tool.repeatable else 1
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
        start_to_close_timeout=policy.start_to_close,
        heartbeat_timeout=silence,
        retry_policy=_retries(policy, attempts),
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
        start_to_close_timeout=PROBE_POLICY.start_to_close,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=_retries(PROBE_POLICY, 1 if step.wait else PROBE_POLICY.max_attempts),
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
            start_to_close_timeout=PROBE_POLICY.start_to_close,
            heartbeat_timeout=HEARTBEAT_TIMEOUT,
            retry_policy=_retries(PROBE_POLICY, PROBE_POLICY.max_attempts),
        )
    except ActivityError as error:
        failure = error.cause
        reason = failure.message if isinstance(failure, ApplicationError) and failure.type == REFUSED else NOT_AVAILABLE
        raise ToolRefused(f"its price can't be determined: {reason}") from error


def _undo_input(step: Step, attempt: int) -> UndoInput:
    """The input of a step's compensation, without arguments and result if these are large."""
    (given,) = slim([step.recorded()], INLINE_BYTES)
    second_check = step.first_undo is not None
    if second_check and (step.tool.undoes_by_key or step.tool.probe):
        # A late attempt may have created another resource than the result names.
        left_out = given.left_out and given.left_out.model_copy(update={"result": None})
        given = given.model_copy(update={"result": None, "left_out": left_out})
    reference = step.wait.pending.reference if step.wait else None
    return UndoInput(
        tool=given.tool,
        call=step.call.model_copy(update={"key": step.undo_key, "undo_reference": reference, "attempt": attempt}),
        args=given.args,
        result=given.result,
        left_out=given.left_out,
        second_check=second_check,
    )


async def call_undo(step: Step, *, attempt: int | None = None) -> UndoOutput:
    """Run the compensation; its activity id is ``step:<n>:undo``, its key ends so too. Raises ``ActivityError``.

    Args:
        step: The step to undo.
        attempt: Makes only the attempt of this number; by default it is retried for as long as a caller can wait.
    """
    policy = step.tool.undo_policy
    undo = partial(
        workflow.execute_activity,
        step.tool.undo_name or step.tool.name,
        _undo_input(step, attempt or 1),
        result_type=UndoOutput,
        activity_id=f"{STEP}{step.no}:undo" + (":check" if step.first_undo else ""),
        summary=f"undo of step {step.no}, {step.tool.name}",
        start_to_close_timeout=policy.start_to_close,
        schedule_to_close_timeout=None if attempt else policy.start_to_close + _CALLER_WAITS,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=_retries(policy, 1 if attempt else policy.max_attempts),
        cancellation_type=_WAIT,
    )
    return await _preferring_caller(step, undo)


async def _preferring_caller(step: Step, execute: Callable[..., Awaitable[T]]) -> T:
    """Run an activity in the process that made the call while that lives: no other is sure to reach the same world."""
    if step.call.queue is not None and not step.caller_gone:
        try:
            return await execute(task_queue=step.call.queue, schedule_to_start_timeout=_CALLER_GONE)
        except ActivityError as error:
            if not (isinstance(error.cause, ActivityTimeout) and error.cause.type is TimeoutType.SCHEDULE_TO_START):
                raise
            step.caller_gone = True
    return await execute()


def _retries(policy: CallPolicy, max_attempts: int | None) -> RetryPolicy:
    return RetryPolicy(
        initial_interval=policy.initial_interval,
        maximum_interval=policy.maximum_interval,
        maximum_attempts=max_attempts or 0,
    )
