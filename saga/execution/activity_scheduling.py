"""The activities of a step, as its workflow schedules them: price, read, forward call, probe and undo.

This module chooses their task queues, timeouts and retries. A workflow's step can run on any worker. A step of a user's
graph has a ``queue``: that of the process which runs the graph, and so has the tool's code and its environment. The
call itself runs only there. Its read, probe and undo prefer that process, and go to any other once it is gone.

Each attempt at a call is one activity, which Temporal does not retry: ``forward_recovery.py`` decides whether another
is safe, because an unanswered attempt may still take effect.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, cast

from temporalio import workflow
from temporalio.common import RetryPolicy
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.size_limits import slim
from countermand.saga.execution.step import SagaStep
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.activity_inputs import (
    INNER_VERDICTS,
    NOT_LOST,
    REFUSED,
    STEP,
    InnerVerdict,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
    price_name,
    probe_name,
    read_name,
    undo_activity_name,
    undoable_name,
)
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import (
    FIRST_RETRY_PAUSE,
    HEARTBEAT_TIMEOUT,
    LONGEST_RETRY_PAUSE,
    PROBE_ATTEMPTS,
    SLOW_HEARTBEAT_TIMEOUT,
    UNDO_ATTEMPTS,
    backoff,
    grace_period,
)
from countermand.saga.model.errors import FaultKind, ToolRefused
from countermand.saga.model.exception_formatting import NOT_AVAILABLE, as_one_line, for_developer
from countermand.saga.model.policy import Money
from countermand.saga.model.sizes import INLINE_BYTES
from countermand.saga.model.types import ObjectSnapshot, ProbeAnswer, StepContext
from countermand.saga.model.workflow_helpers import despite_late_heartbeats, missed_heartbeat

_WAIT = workflow.ActivityCancellationType.WAIT_CANCELLATION_COMPLETED
"""The workflow waits for a cancelled call, which may still have its effect."""

_CALLER_PICKUP_TIMEOUT = timedelta(seconds=3)
"""How long an undo or a probe waits for the process that made its call, before another process may run it."""

_MIN_HEARTBEAT_TIMEOUT = timedelta(seconds=10)
"""The minimum heartbeat timeout of an attempt that no other process is ready to repeat at once."""

_CALLER_WAITS = timedelta(seconds=10)
"""How long a saga's caller waits for the retries of an undo, in addition to the time of one attempt."""

_UNDO_BACKOFF = Backoff(0.5)
"""The pauses between those retries."""


@dataclass(frozen=True)
class _AttemptTimeouts:
    """How long Temporal waits for the process of an attempt.

    Attributes:
        heartbeat: How long it may be silent before its attempt is given up.
        pickup: How long the attempt waits on the queue of a single process for that process to take it.
    """

    heartbeat: timedelta
    pickup: timedelta


async def call_forward(step: SagaStep, *, can_retry: bool, expects_takeover: bool, has_rate_slot: bool) -> StepOutput:
    """Make one attempt at the call; its activity id is ``step:<n>``. Raises ``ActivityError``.

    Args:
        step: The call's step.
        can_retry: Whether another attempt may follow at once, even if this one gets no response.
        expects_takeover: Whether a silent worker is more likely to be dead than slow.
        has_rate_slot: Whether the saga has waited for the slot that an earlier activity reserved.
    """
    timeouts = _timeouts_of(step, can_retry=can_retry, expects_takeover=expects_takeover)
    sent = step.call
    try:
        output = await _run_forward(step, sent, timeouts, has_rate_slot=has_rate_slot)
    except ActivityError as error:
        if sent.queue is None:
            raise
        _record_liveness(step, sent, error)
        if can_retry or not missed_heartbeat(error) or _is_abandoned(step):
            raise
        return await _send_again_if_lost(step, sent, error, timeouts)
    step.client.record_liveness(is_unreachable=False)
    return output


def _timeouts_of(step: SagaStep, *, can_retry: bool, expects_takeover: bool) -> _AttemptTimeouts:
    """Time out a silent process quickly only if another process can repeat the call."""
    has_other_process = step.call.queue is None or step.client_options.adoptable
    if expects_takeover and has_other_process:
        return _AttemptTimeouts(heartbeat=HEARTBEAT_TIMEOUT, pickup=_MIN_HEARTBEAT_TIMEOUT)

    # A process may be silent for a while and yet alive: a tool that holds the GIL holds up its heartbeats too.
    heartbeat = max(_MIN_HEARTBEAT_TIMEOUT, step.client_options.lease)
    if can_retry and has_other_process:
        heartbeat = max(heartbeat, SLOW_HEARTBEAT_TIMEOUT)
    # An attempt that was not taken is harmless, and is sent again.
    return _AttemptTimeouts(heartbeat=heartbeat, pickup=_MIN_HEARTBEAT_TIMEOUT)


def _is_abandoned(step: SagaStep) -> bool:
    """Whether nothing waits for a call's result any more: it was stopped, or its saga is ending."""
    return step.scheduling.is_stopped or workflow.cancellation_reason() is not None


async def _send_again_if_lost(
    step: SagaStep, sent: StepContext, unanswered: ActivityError, timeouts: _AttemptTimeouts
) -> StepOutput:
    """Ask a call's process what has become of an activity that is not safe to repeat.

    Under load, Temporal may record that a worker has taken a task, and then fail to deliver it. The process then makes
    the call now. In an outage of Temporal, the activity's outcome may get lost. The process then reports it again.
    Only the process to which the call was ``sent`` knows, also if another run has adopted the call since.

    Raises:
        ActivityError: The call's own error, if that is known. Otherwise ``unanswered``, the first activity's error.
    """
    pickup = max(_CALLER_PICKUP_TIMEOUT, grace_period(step.client_options.lease))
    try:
        return await _run_forward(step, sent, replace(timeouts, pickup=pickup), if_lost=True)
    except ActivityError as error:
        _record_liveness(step, sent, error)
        may_have_received_it = isinstance(error.cause, ApplicationError) and error.cause.type == NOT_LOST
        if was_not_taken(error) or was_withdrawn(error) or may_have_received_it:
            raise unanswered from unanswered.cause
        raise


def _record_liveness(step: SagaStep, sent: StepContext, error: ActivityError) -> None:
    """A process that does not take an activity is gone, so the call's probe and undo need not wait for it."""
    is_adopted = step.call.request != sent.request
    if not is_adopted:
        step.client.record_liveness(is_unreachable=was_not_taken(error))


async def _run_forward(
    step: SagaStep, call: StepContext, timeouts: _AttemptTimeouts, *, if_lost: bool = False, has_rate_slot: bool = False
) -> StepOutput:
    """Run one activity of a call. With ``if_lost``, its process makes the call only if it missed the previous one."""
    given = StepInput(
        call=call,
        args=step.args,
        snapshot=step.record.snapshot,
        repeated=step.record.stray_attempt,
        sending=step.client.activities_sent,
        if_lost=if_lost,
        has_rate_slot=has_rate_slot,
        inner_rules=step.inner_rules,
    )
    if call.queue is not None:
        step.client.count_activity()
    activity = workflow.start_activity(
        step.tool.name,
        given,
        result_type=StepOutput,
        activity_id=f"{STEP}{step.no}",
        summary=step.summary,
        task_queue=call.queue,
        # A resend for an undo must not wait for a worker until its key has expired.
        schedule_to_start_timeout=timeouts.pickup if call.queue or call.for_undo else None,
        # The worker enforces the tool's timeout. The rest is its allowance to start the tool's code. With more than the
        # heartbeat timeout, a worker that is cut off could start that code after the attempt was given up.
        start_to_close_timeout=step.tool.timeout + timeouts.heartbeat,
        heartbeat_timeout=timeouts.heartbeat,
        retry_policy=_retries(1),
        cancellation_type=_WAIT,
    )
    step.forward.start_activity(activity)
    try:
        return await activity
    except asyncio.CancelledError:
        # A cancel that arrives together with the activity's end must not hide how that has ended.
        if activity.done():
            return activity.result()
        raise


async def call_probe(step: SagaStep, *, recovering: bool = False, accepts_unchanged: bool = False) -> ProbeOutput:
    """Ask whether the forward call landed. A probe that fails has the answer ``UNKNOWN``.

    This also records on the step what the probe has found: the call's result, or that the call is still pending.
    The flags are those of ``StepInput``.
    """
    step.forward.start_probe()
    # Polling and forward recovery need no retries, since their next probe follows anyway.
    attempts = 1 if step.polling or step.forward.recovery else PROBE_ATTEMPTS
    try:
        output = await look_up(step, attempts=attempts, recovering=recovering, accepts_unchanged=accepts_unchanged)
    except ActivityError as error:
        is_final = isinstance(error.cause, ApplicationError) and error.cause.non_retryable
        step.forward.record_probe_failure(is_transient=not is_final)
        return ProbeOutput(answer=ProbeAnswer.UNKNOWN)

    step.forward.record_probe(output)
    if output.answer is not ProbeAnswer.LANDED and output.pending is not None:
        step.wait_for(output.pending)
    return output


async def look_up(
    step: SagaStep, *, attempts: int = PROBE_ATTEMPTS, recovering: bool = False, accepts_unchanged: bool = False
) -> ProbeOutput:
    """Run a step's probe, and leave the step as it is. Raises ``ActivityError``."""
    # A probe counts its own attempts.
    call = step.call.model_copy(update={"attempt": 1, "has_answered": step.has_doubtful_answer})
    given = StepInput(
        call=call,
        args=step.args,
        snapshot=step.record.snapshot,
        left_out=step.record.left_out,
        recovering=recovering,
        accepts_unchanged=accepts_unchanged,
    )
    probe = partial(
        workflow.execute_activity,
        probe_name(step.tool),
        given,
        result_type=ProbeOutput,
        summary=f"did step {step.no} land?",
        start_to_close_timeout=step.tool.lookup_timeout + step.tool.rate_wait,
        heartbeat_timeout=HEARTBEAT_TIMEOUT,
        retry_policy=_retries(attempts),
    )
    return await _preferring_caller(step, probe)


async def ask_before_call[T](
    step: SagaStep, name: str, result_type: type[T], recovery_timeout: timedelta, *, summary: str
) -> T:
    """Run one of a tool's functions that only read, preferably in the process of its call. Raises ``ActivityError``."""
    ask: Callable[..., Awaitable[T]] = partial(
        workflow.execute_activity,
        name,
        StepInput(call=step.call, args=step.args),
        result_type=result_type,
        summary=summary,
        start_to_close_timeout=step.tool.lookup_timeout + step.tool.rate_wait,
        retry_policy=_retries(PROBE_ATTEMPTS),
    )

    async def execute(**queue_options: object) -> T:
        return await despite_late_heartbeats(partial(ask, **queue_options))

    return await despite_outage(partial(_preferring_caller, step, execute), recovery_timeout)


async def call_read(step: SagaStep, recovery_timeout: timedelta) -> ObjectSnapshot:
    """Read the object that a call is about to update.

    Raises:
        ToolRefused: The object can't be read, or no undo could restore it.
    """
    summary = f"the value before step {step.no}"
    try:
        return await ask_before_call(step, read_name(step.tool), ObjectSnapshot, recovery_timeout, summary=summary)
    except ActivityError as error:
        failure = error.cause
        if isinstance(failure, ApplicationError) and failure.type == REFUSED:
            raise ToolRefused(f"not run: {failure.message}") from error
        raise ToolRefused(for_developer("not run: its object can't be read", as_one_line(str(failure)))) from error


async def call_price(step: SagaStep, recovery_timeout: timedelta) -> Money | None:
    """What a call would cost; None if the tool has no price.

    Raises:
        ToolRefused: The price could not be read.
    """
    tool = step.tool
    if tool.price is None:
        return None
    summary = f"what does {tool.name} cost?"
    try:
        return await ask_before_call(step, price_name(tool), Money, recovery_timeout, summary=summary)
    except ActivityError as error:
        failure = error.cause
        reason = NOT_AVAILABLE
        if isinstance(failure, ApplicationError) and failure.type == REFUSED:
            reason = failure.message
        raise ToolRefused(f"its price can't be determined: {reason}") from error


async def despite_outage[T](read: Callable[[], Awaitable[T]], recovery_timeout: timedelta) -> T:
    """Repeat an activity that only reads while its faults are transient, until the recovery deadline.

    Raises:
        ActivityError: Its last failure.
    """
    deadline = None
    retries = PROBE_ATTEMPTS
    while True:
        try:
            return await read()
        except ActivityError as error:
            deadline = deadline or workflow.now() + recovery_timeout
            time_left = deadline - workflow.now()
            is_cancelled = workflow.cancellation_reason() is not None
            if not fault_kind_of(error).is_transient or time_left <= timedelta() or is_cancelled:
                raise
        await workflow.sleep(min(backoff(retries, recovery_timeout), time_left))
        retries += 1


def fault_kind_of(error: ActivityError) -> FaultKind:
    """The kind of fault with which an activity of a tool has failed."""
    reason = error.cause
    if isinstance(reason, ActivityTimeout):
        return FaultKind.UNANSWERED
    if not isinstance(reason, ApplicationError) or reason.non_retryable:
        return FaultKind.PERMANENT
    return next((kind for kind in FaultKind if kind in reason.details), FaultKind.UNRECOGNIZED)


def inner_verdicts_of(error: ActivityError) -> list[InnerVerdict]:
    """The verdicts on the inner calls of an attempt that has failed."""
    for detail in getattr(error.cause, "details", ()):
        with suppress(TypeError, KeyError):
            return list(map(InnerVerdict.model_validate, detail[INNER_VERDICTS]))
    return []


def _undo_input(step: SagaStep, attempt: int, *, spent: bool, overwrite: str | None, is_reported: bool) -> UndoInput:
    """The input of a step's compensation, without arguments and result if these are large."""
    given = slim([step.recorded()], INLINE_BYTES)[0]
    # A probe by values may find a later, equal call by now, so it never replaces a result.
    can_find_effect_without_result = step.tool.undoes_by_key or step.tool.has_exact_lookup
    if step.record.check is not None and can_find_effect_without_result:
        # A late attempt may have created another resource than the result names.
        given = _without_result(given)

    call = step.call.model_copy(
        update={
            "key": step.undo_key,
            "undo_reference": step.polling.pending.reference if step.polling else None,
            "attempt": attempt,
            "overwrite": overwrite,
            "may_be_redone": is_reported and step.is_undo_for_unanswered_attempt,
            "has_answered": step.has_doubtful_answer,
        }
    )
    lands_within = step.tool.undo_timeout + step.tool.late_window(step.call)
    return UndoInput(
        tool=given.tool,
        call=call,
        # The undo of a reservation against a daily limit takes ``spent`` as one more argument.
        args={**given.args, "spent": True} if spent else given.args,
        result=given.result,
        snapshot=given.snapshot,
        left_out=given.left_out,
        check=step.record.check,
        before_resend=step.outcome is None,
        is_forced=step.undo.is_forced,
        must_show=step.must_show,
        reverted_at=step.record.failed_undo,
        lands_within=lands_within if step.tool.undo_needs_locks else timedelta(),
    )


def _without_result(step: RecordedStep) -> RecordedStep:
    """A copy of a step that has neither a result, nor the digest by which an undo would look the result up."""
    left_out = step.left_out
    if left_out is not None:
        left_out = left_out.model_copy(update={"result": None})
    return step.model_copy(update={"result": None, "left_out": left_out})


async def call_undo(
    step: SagaStep,
    *,
    attempt: int | None = None,
    spent: bool = False,
    overwrite: str | None = None,
    is_reported: bool = False,
) -> UndoOutput:
    """Run the compensation; its activity id is ``step:<n>:undo``. Raises ``ActivityError``.

    Args:
        step: The step to undo.
        attempt: Makes only the attempt of this number; by default it is retried for as long as a caller can wait.
        spent: For a reservation against a daily limit: whether it has to stay counted.
        overwrite: The fingerprint of a conflict that an operator has decided to overwrite.
        is_reported: Whether the saga's caller has the report of the rollback already.
    """
    activity_id = f"{STEP}{step.no}:undo"
    if step.record.check:
        activity_id += ":check"

    async def send(only_attempt: int | None) -> UndoOutput:
        undo = partial(
            workflow.execute_activity,
            undo_activity_name(step.tool),
            _undo_input(step, only_attempt or 1, spent=spent, overwrite=overwrite, is_reported=is_reported),
            result_type=UndoOutput,
            activity_id=activity_id,
            summary=f"undo of step {step.no}, {step.tool.name}",
            **_undo_limits(step, is_single_attempt=only_attempt is not None),
        )
        return cast("UndoOutput", await _preferring_caller(step, undo))

    if not step.tool.undo_needs_locks:
        return await send(attempt)
    return await _recording_unanswered(step, send, first=attempt or 1, last=attempt or UNDO_ATTEMPTS)


async def _recording_unanswered(
    step: SagaStep, send: Callable[[int], Awaitable[UndoOutput]], *, first: int, last: int
) -> UndoOutput:
    """Make the attempts at an undo one by one, since Temporal's own retries would hide that one got no response.

    Say "empty the cart" times out, and its retry succeeds. The first request may still arrive, and empty the cart of
    the customer's next order. So the cart stays locked for that long (``StepLocks.release``).
    """
    deadline = workflow.now() + _CALLER_WAITS
    attempt = first
    while True:
        try:
            return await send(attempt)
        except ActivityError as error:
            kind = fault_kind_of(error)
            was_cut_off = isinstance(error.cause, CancelledError) and not was_withdrawn(error)
            if was_cut_off or kind in {FaultKind.UNANSWERED, FaultKind.UNRECOGNIZED}:
                still_running = step.tool.undo_timeout if missed_heartbeat(error) else timedelta()
                step.undo.record_unanswered_attempt(workflow.now() + still_running + step.tool.late_window(step.call))
            pause = getattr(error.cause, "next_retry_delay", None) or _UNDO_BACKOFF.after_retries(attempt - first)
            if kind is FaultKind.PERMANENT or attempt == last or workflow.now() + pause > deadline:
                raise
        await workflow.sleep(pause, summary=f"retries the undo of step {step.no}")
        attempt += 1


async def call_undoable(step: SagaStep, *, is_single_attempt: bool) -> None:
    """Ask whether a step may still be undone. Raises ``ActivityError``, with a conflict if it may not."""
    ask = partial(
        workflow.execute_activity,
        undoable_name(step.tool),
        _undo_input(step, 1, spent=False, overwrite=None, is_reported=False),
        summary=f"can step {step.no} still be undone?",
        **_undo_limits(step, is_single_attempt=is_single_attempt),
    )
    await _preferring_caller(step, ask)


def _undo_limits(step: SagaStep, *, is_single_attempt: bool) -> dict[str, Any]:
    """The timeouts and retries of an undo's activity."""
    # A daily limit is released after all refunds, and a database that hangs must not keep their caller.
    first_attempt = timedelta() if step.is_reservation else step.tool.undo_timeout
    return {
        "start_to_close_timeout": step.tool.undo_timeout + step.tool.rate_wait,
        "schedule_to_close_timeout": None if is_single_attempt else first_attempt + _CALLER_WAITS,
        "heartbeat_timeout": HEARTBEAT_TIMEOUT,
        "retry_policy": _retries(1 if is_single_attempt else UNDO_ATTEMPTS, first_pause=_UNDO_BACKOFF.after_retries(0)),
        "cancellation_type": _WAIT,
    }


async def _preferring_caller[T](step: SagaStep, execute: Callable[..., Awaitable[T]]) -> T:
    """Run an activity in the process that made the call, or in any other if that process is gone.

    Another process is only the second choice, because its environment may differ, as may the account that it acts on.
    """
    if step.call.queue is not None and not step.client.is_unreachable:
        queue = step.call.queue
        try:
            return await execute(task_queue=queue, schedule_to_start_timeout=_CALLER_PICKUP_TIMEOUT)
        except ActivityError as error:
            if not was_not_taken(error):
                raise
            # Another process may have adopted the call meanwhile.
            step.client.record_liveness(is_unreachable=step.call.queue == queue)
    return await execute()


def was_not_taken(error: ActivityError) -> bool:
    """Whether an activity has timed out on its queue, because no worker took it."""
    return isinstance(error.cause, ActivityTimeout) and error.cause.type is TimeoutType.SCHEDULE_TO_START


def was_withdrawn(error: ActivityError) -> bool:
    """Whether an activity with a single attempt was cancelled before a worker took it."""
    return isinstance(error.cause, CancelledError) and not error.started_event_id


def _retries(attempts: int, *, first_pause: timedelta = FIRST_RETRY_PAUSE) -> RetryPolicy:
    """Retries whose pauses double, from ``first_pause`` to at most 5 seconds."""
    return RetryPolicy(
        initial_interval=first_pause,
        maximum_interval=LONGEST_RETRY_PAUSE,
        maximum_attempts=attempts,
    )
