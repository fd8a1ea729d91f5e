"""The step runner: takes a registered step to its outcome."""

import asyncio
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow
from temporalio.exceptions import ActivityError, ApplicationError, CancelledError, TimeoutType
from temporalio.exceptions import TimeoutError as ActivityTimeout

from countermand.saga.execution.activity_calls import call_forward, call_probe, call_read
from countermand.saga.execution.journal import InFlight, too_large
from countermand.saga.execution.ledger import Ledger
from countermand.saga.execution.resets import first_reached_after_reset, reset_conflict
from countermand.saga.execution.step import Step
from countermand.saga.execution.step_locks import claim_or_repeat
from countermand.saga.execution.undo import await_undo, check_inline, undo_step
from countermand.saga.model.activity_inputs import NOT_CALLED, REFUSED, UNAVAILABLE, ProbeOutput, StepOutput
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.in_workflow import wait_until
from countermand.saga.model.locks import MAX_LOCKS
from countermand.saga.model.pending import Delivery
from countermand.saga.model.reports import Cause, CauseKind, Compensation
from countermand.saga.model.retries import BUSY_ATTEMPTS, SHORT_WAIT
from countermand.saga.model.types import Effect, Outcome, ProbeAnswer
from countermand.saga.model.wording import as_time

PARALLEL_FAILED = "not run, because a parallel step was not done"

_NO_RESULT = "it landed, but its result is not known, or is over max_bytes"


class StepRunner:
    """Runs the steps of one saga; each in a separate task."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._in_flight = InFlight()

    async def run(self, step: Step) -> None:
        """Run a step to its outcome. Never raises: the outcome is in the ledger."""
        if await self._gets_turn(step) and await self._may_run(step):
            await self._call(step)
        self._ledger.journal.record_outcome(step)
        if step.leaves_no_effect:
            self._ledger.locks.release([step])

    async def _gets_turn(self, step: Step) -> bool:
        """Wait for a step's locks and, if it is irreversible, for parallel steps. Return whether it may go on."""
        if step.irreversible and not await self._siblings_done(step):
            step.refuse(PARALLEL_FAILED)
            return False
        return not step.call.locks or await self._lock(step)

    async def _may_run(self, step: Step) -> bool:
        """Make the last checks, and wait for room to send the call. On failure, record why and return False."""
        if step.irreversible and self._cancelled_while_waiting():
            step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")
            return False
        if first_reached_after_reset(f"step {step.no}"):
            conflict = await reset_conflict(self._ledger, before=step.no)
            if conflict is not None:
                self._ledger.fail(conflict)
                why = "not run, because this run differs from the one before the reset"
                step.fail(Outcome.REFUSED, CauseKind.TERMINATED, why)
                return False
        if (why := too_large(step)) is not None:
            step.refuse(why)
            return False
        try:
            # After a reset, the object may have the call's value already.
            if step.tool.reads_first and not step.stray_attempt:
                await _record_value(step)
            await self._in_flight.acquire(step)
        except ToolRefused as refusal:
            step.refuse(str(refusal))
        except asyncio.CancelledError:
            step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")
        return step.outcome is None

    async def _lock(self, step: Step) -> bool:
        """Take a step's locks, and return whether it may run. With ``once_per``, it may get an earlier result."""
        if len(step.call.locks) > MAX_LOCKS:
            step.refuse(f"not run: it needs more than {MAX_LOCKS} locks: divide it into several calls")
            return False
        # The saga's steps share its locks, so they have to take turns themselves.
        sharing = [
            other
            for other in self._ledger.steps[: step.no - 1]
            if other.task and not other.irreversible and set(other.call.locks) & set(step.call.locks)
        ]
        step.locking = True
        try:
            await workflow.wait_condition(lambda: all(other.outcome for other in sharing))
            await self._ledger.locks.acquire([step], step.tool.execution.lock_timeout, used=step.waited_for_locks)
            if step.tool.once_per:
                await claim_or_repeat(step, self._ledger.steps)
        except ToolRefused as refusal:
            step.refuse(str(refusal))
        except asyncio.CancelledError:
            step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")
        else:
            if step.stopped or self._ledger.failure is not None:
                step.fail(Outcome.REFUSED, CauseKind.CANCELLED, "not run")
        step.locking = False
        return step.outcome is None

    async def _siblings_done(self, step: Step) -> bool:
        """Wait for the steps that run in parallel with an irreversible one, and return whether all succeeded.

        Of two irreversible steps the later one waits for the earlier one.
        """
        siblings = {
            other: other.task
            for other in self._ledger.steps
            if other.task is not None and not other.task.done() and not (other.irreversible and other.no >= step.no)
        }
        for task in siblings.values():
            await task
        all_done = all(sibling.outcome is Outcome.DONE for sibling in siblings)
        return all_done and self._ledger.failure is None and not step.stopped

    def _cancelled_while_waiting(self) -> bool:
        """Whether a cancel arrived together with the end of the last parallel step, before the saga's pivot."""
        return not self._ledger.pivoted and workflow.cancellation_reason() is not None

    async def _call(self, step: Step) -> None:
        try:
            await self._call_forward(step)
        except asyncio.CancelledError:
            step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
        except Exception as error:  # noqa: BLE001 - a bug must fail the saga, not retry the workflow task forever
            self._ledger.fail(step.fail(Outcome.UNKNOWN, CauseKind.BUG, f"{type(error).__name__}: {error}"))
        finally:
            step.orphaned = False
            self._in_flight.release(step)

    async def _call_forward(self, step: Step) -> None:
        try:
            record_answer(step, await self._call_until_answered(step))
        except ActivityError as error:
            await find_outcome(step, error)
        else:
            if step.failure and step.failure.kind is CauseKind.UNKNOWN:
                await self._undo_known_part(step)
        if step.wait is not None:
            self._in_flight.release(step)
            await await_outcome(step)
        if step.failure and not step.stopped:
            await self._apply_failure_policy(step, step.failure)

    async def _call_until_answered(self, step: Step) -> StepOutput:
        """Make the forward call. If its process is lost, repeat it, with the same key, in the one that adopts it."""
        while True:
            request = step.call.request
            try:
                return await self._call_until_not_busy(step)
            except ActivityError:
                if step.orphaned and step.tool.repeatable and not step.stopped:
                    await wait_until(lambda: not step.orphaned or step.stopped, within=step.lease)
                if step.call.request == request or step.stopped or not step.tool.repeatable:
                    raise
                step.stray_attempt = True

    async def _call_until_not_busy(self, step: Step) -> StepOutput:
        """Make the forward call, and retry while the provider is busy. Such a call had no effect, so needs no key."""
        pause, left = timedelta(seconds=1), BUSY_ATTEMPTS
        while True:
            output, left = await call_forward(step, max_attempts=self._ledger.options.max_attempts), left - 1
            if not (output.failure and output.failure.busy and left):
                return output
            with suppress(asyncio.CancelledError):
                await wait_until(lambda: step.stopped, within=output.failure.retry_after or pause)
            if step.stopped or step.withdrawn or (step.irreversible and self._cancelled_while_waiting()):
                return output
            pause *= 2

    async def _undo_known_part(self, step: Step) -> None:
        """Undo the part of a failed call that its result identifies, then treat the call as unanswered."""
        try:
            if step.result is not None and step.tool.undo and not (step.tool.undoes_by_key or step.stopped):
                await undo_step(self._ledger, step)
        finally:
            step.result, step.compensation, step.wait = None, Compensation.NONE, None
            step.stray_attempt, step.evidence = True, "returned"

    async def _apply_failure_policy(self, step: Step, failure: Cause) -> None:
        """Fail the saga for a failed step, unless the call was refused or is allowed to fail, and leaves no effect."""
        # A refusal is returned to the caller, who may choose differently: the saga continues.
        rolls_back = step.tool.on_failure == "rollback" and failure.kind is not CauseKind.REFUSED
        if not rolls_back and step.outcome is Outcome.UNKNOWN and step.tool.undo is not None:
            await undo_step(self._ledger, step)
            await await_undo(self._ledger, step)
            if not step.stopped:
                await check_inline(self._ledger, step)
        # Whoever has stopped the step runs its checks.
        left_unchecked = step.awaits_check and not step.stopped
        if rolls_back or left_unchecked or (step.outcome is Outcome.UNKNOWN and step.may_be_in_effect):
            self._ledger.fail(failure)


async def _record_value(step: Step) -> None:
    """Make the value of a call's object durable before the call. Raises ``ToolRefused`` or ``CancelledError``."""
    try:
        step.snapshot = await call_read(step)
    except ToolRefused:
        if not _is_cancelled(step):
            raise
    if _is_cancelled(step):
        raise asyncio.CancelledError


# The outcome of a forward call: done, refused or unknown.


def record_answer(step: Step, output: StepOutput) -> None:
    """Record the outcome of a call that has answered, or that it is pending."""
    if output.pending is not None:
        step.wait_for(output.pending)
    elif output.failure is not None:
        step.fail(output.failure.outcome, output.failure.kind, output.failure.message)
        step.partly_done = output.failure.partly_done
    else:
        step.outcome = Outcome.DONE
    step.result = output.result
    step.snapshot = output.snapshot or step.snapshot
    step.stray_attempt = output.attempt > 1


async def find_outcome(step: Step, error: ActivityError) -> None:
    """Record the outcome of a call whose last attempt ended with this error."""
    reason = error.cause
    if isinstance(reason, ApplicationError) and reason.type == REFUSED:
        step.fail(Outcome.REFUSED, CauseKind.REFUSED, reason.message)
        step.not_called = NOT_CALLED in reason.details
        return
    if (
        isinstance(reason, ActivityTimeout)
        and reason.type is TimeoutType.SCHEDULE_TO_START
        and not step.tool.repeatable
    ):
        step.refuse("not run, because its process did not take the call")
        return
    if isinstance(reason, CancelledError):
        step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
    elif isinstance(reason, ApplicationError) and reason.type == UNAVAILABLE:
        step.fail(Outcome.UNKNOWN, CauseKind.UNAVAILABLE, reason.message)
    else:
        step.fail(Outcome.UNKNOWN, CauseKind.UNKNOWN, str(reason or error))
    if step.tool.effect is Effect.READ:
        step.outcome = Outcome.REFUSED
    elif not step.stopped:
        await ask_probe(step)
        if step.outcome is Outcome.DONE and step.result is None:
            step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


async def ask_probe(step: Step) -> None:
    """Ask the tool's probe, if it has one, about a call that returned no result.

    "Not landed" does not make it a refusal: a request can take effect after its error, as behind a proxy's 504. A step
    that has an undo stays unknown, and is undone. An irreversible one counts as refused only at the end of its window.
    If that lasts longer than a short look, the step stays unknown, and ``probe_pivot`` watches it in the background.
    """
    if step.tool.probe is None:
        return
    began = workflow.now()
    look = min(step.tool.lag_window, SHORT_WAIT) if step.irreversible else timedelta()
    probed = await _probe_for(step, look)
    may_finish_later = step.call.reference is not None and not probed.failure
    if probed.answer is ProbeAnswer.LANDED:
        step.outcome, step.failure = Outcome.DONE, None
    elif step.irreversible and look < step.window and not (step.call.reference or probed.failure):
        can_tell_later = probed.answer is ProbeAnswer.NOT_LANDED or probed.too_early or step.probe_unavailable
        step.watched_since = began if can_tell_later else None
    elif not may_finish_later and probed.answer is ProbeAnswer.NOT_LANDED and step.irreversible:
        step.outcome = Outcome.REFUSED


async def _probe_for(step: Step, duration: timedelta) -> ProbeOutput:
    """Probe a call until it is found, it turns out to be pending, or the pauses add up to ``duration``."""
    left = duration
    pause = timedelta(seconds=1)
    probed = await call_probe(step)
    while probed.answer is not ProbeAnswer.LANDED and left > timedelta() and step.call.reference is None:
        await workflow.sleep(min(pause, left))
        left -= pause
        pause *= 2
        probed = await call_probe(step)
    return probed


async def await_outcome(step: Step) -> None:
    """Wait until a pending call is done, has failed, is overdue or is cancelled, and record that."""
    polls = step.tool.probe is not None or step.tool.effect is Effect.READ
    step.outcome = step.failure = None
    while step.outcome is None and (wait := step.wait) is not None:
        with suppress(asyncio.CancelledError):
            if not _is_cancelled(step):
                await wait.until_due(polls=polls)
                if polls and wait.delivery is None:
                    await _poll(step)
        if wait.delivery is not None:
            _complete(step, wait.delivery)
        elif step.outcome is None and _is_cancelled(step):
            step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it was pending")
        elif step.outcome is None and wait is step.wait and wait.overdue:
            awaited = wait.pending.message or wait.pending.reference
            step.fail(
                Outcome.UNKNOWN, CauseKind.EXPIRED, f"waited for {awaited} until {as_time(wait.pending.deadline)}"
            )
    step.wait = None
    if step.tool.effect is Effect.READ and step.result is None:
        step.outcome = Outcome.REFUSED


def _is_cancelled(step: Step) -> bool:
    """Whether a step has been stopped. No exception shows that: a running activity swallows its task's cancel."""
    return (step.stopped or step.withdrawn) and not step.irreversible


async def _poll(step: Step) -> None:
    probed = await call_probe(step)
    if probed.failure:
        _record_failure(step, probed.failure)
    elif step.result is not None:
        step.outcome = Outcome.DONE
    elif probed.answer is ProbeAnswer.LANDED:
        step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


def _complete(step: Step, delivery: Delivery) -> None:
    step.completed_by = f"operator:{delivery.completion.by}"
    if delivery.result is None:
        _record_failure(step, delivery.completion.failure)
    else:
        step.outcome, step.result = Outcome.DONE, delivery.result


def _record_failure(step: Step, reason: str) -> None:
    step.refuse(reason)
    if step.tool.undoes_by_key and step.tool.undo is not None:
        # Such an undo harms nobody, and closes what the user could still try again, such as a declined payment.
        step.outcome = Outcome.UNKNOWN
