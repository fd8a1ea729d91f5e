"""The step runner: takes a registered step to its outcome.

A call can end without saying whether it had its effect, and the runner must never guess. It takes a step through
these stages, any of which may refuse the step::

    wait      for parallel steps if the call is irreversible, then for its locks
    check     that no cancel and no reset forbid the call, and that it is not too large
    call      with a result, the step is done; with a refusal, it is refused
    probe     only if the call got no answer: if the probe finds the effect, the step is done; else it is unknown
    poll      only if the provider says that the call is pending

An unknown step fails the saga, unless its tool is allowed to fail and the step can be undone at once.

A step is *stopped* by a rollback, which then also undoes it. It is *withdrawn* if its client has
cancelled this call alone. A tool is *repeatable* if a retry is safe: it is idempotent, or only reads. A *pending* call
was accepted by its provider, which finishes it later. ``step.py`` explains stray attempts, watches and checks.
"""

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
from countermand.saga.execution.timers import Wait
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
        has_turn = await self._wait_for_turn(step)
        if has_turn and await self._may_run(step):
            await self._call(step)
        self._ledger.journal.record_outcome(step)
        if step.leaves_no_effect:
            self._ledger.locks.release([step])

    async def _wait_for_turn(self, step: Step) -> bool:
        """Wait for a step's locks and, if it is irreversible, for parallel steps. Return whether it may continue."""
        if step.irreversible and not await self._siblings_done(step):
            step.refuse(PARALLEL_FAILED)
            return False
        if not step.call.locks:
            return True
        return await self._lock(step)

    async def _siblings_done(self, step: Step) -> bool:
        """Wait for the steps that run in parallel with an irreversible step, and return whether all succeeded.

        If one of them failed after the irreversible call, the saga could no longer be rolled back.
        """
        siblings: dict[Step, asyncio.Task[None]] = {}
        for other in self._ledger.steps:
            # Of two irreversible steps, only the later waits for the earlier. No step waits for itself.
            is_behind_step = other.irreversible and other.no >= step.no
            if other.task is not None and not other.task.done() and not is_behind_step:
                siblings[other] = other.task

        for task in siblings.values():
            await task
        all_done = all(sibling.outcome is Outcome.DONE for sibling in siblings)
        return all_done and self._ledger.failure is None and not step.stopped

    async def _lock(self, step: Step) -> bool:
        """Take a step's locks, and return whether it may run. With ``once_per``, it may get an earlier result."""
        if len(step.call.locks) > MAX_LOCKS:
            step.refuse(f"not run: it needs more than {MAX_LOCKS} locks: divide it into several calls")
            return False

        ahead = self._steps_ahead_at_locks(step)
        step.locking = True
        try:
            await workflow.wait_condition(lambda: all(other.outcome for other in ahead))
            await self._ledger.locks.acquire([step], step.tool.execution.lock_timeout, used=step.waited_for_locks)
            if step.tool.once_per:
                await claim_or_repeat(step, self._ledger.steps)
        except ToolRefused as refusal:
            step.refuse(str(refusal))
        except asyncio.CancelledError:
            step.cancel_before_call()
        else:
            # The saga may have failed while the step waited.
            if step.stopped or self._ledger.failure is not None:
                step.cancel_before_call()
        step.locking = False
        return step.outcome is None

    def _steps_ahead_at_locks(self, step: Step) -> list[Step]:
        """The earlier steps of this saga that have a lock in common with ``step``.

        A lock only keeps other sagas out, so the steps of one saga have to take turns themselves. An irreversible
        step is left out, because it waits for its siblings, and so for ``step``.
        """
        ahead: list[Step] = []
        for other in self._ledger.steps[: step.no - 1]:
            shares_a_lock = not set(other.call.locks).isdisjoint(step.call.locks)
            if other.task and shares_a_lock and not other.irreversible:
                ahead.append(other)
        return ahead

    async def _may_run(self, step: Step) -> bool:
        """Make the last checks, and wait for room to send the call. On failure, record why and return False."""
        if step.irreversible and self._cancelled_before_pivot():
            step.cancel_before_call()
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
            # The undo of a tool that ``reads_first`` writes the old value back, so that value is read now. But with a
            # stray attempt, a run before a reset has made this call, and the read could get the call's own value.
            if step.tool.reads_first and not step.stray_attempt:
                await _take_snapshot(step)
            await self._in_flight.acquire(step)
        except ToolRefused as refusal:
            step.refuse(str(refusal))
        except asyncio.CancelledError:
            step.cancel_before_call()
        return step.outcome is None

    def _cancelled_before_pivot(self) -> bool:
        """Whether the workflow was cancelled while the saga can still be undone. No irreversible call may start then.

        The cancel may arrive together with the end of a step's wait, before the rollback has stopped that step.
        """
        return not self._ledger.pivoted and workflow.cancellation_reason() is not None

    async def _call(self, step: Step) -> None:
        """Make the call. If a cancel or a bug interrupts it, the request may have been sent: its outcome is unknown."""
        try:
            await self._call_forward(step)
        except asyncio.CancelledError:
            step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
        except Exception as error:  # noqa: BLE001 - a bug must fail the saga, not retry the workflow task forever
            cause = step.fail(Outcome.UNKNOWN, CauseKind.BUG, f"{type(error).__name__}: {error}")
            self._ledger.fail(cause)
        finally:
            # The call has ended, so there is nothing left for another process to adopt.
            step.orphaned = False
            self._in_flight.release(step)

    async def _call_forward(self, step: Step) -> None:
        """Make the call, find out its outcome, and decide what a failure means for the saga."""
        try:
            record_answer(step, await self._call_until_answered(step))
        except ActivityError as error:
            await find_outcome(step, error)
        else:
            # An answer has this kind of failure only if the tool has raised ``AtLeastPartlyDone``.
            if step.failure and step.failure.kind is CauseKind.UNKNOWN:
                await self._undo_known_part(step)

        if step.wait is not None:
            # A pending call may take days, and must not hold up the saga's other calls.
            self._in_flight.release(step)
            await await_outcome(step)

        # The rollback that has stopped a step also undoes it.
        if step.failure and not step.stopped:
            await self._apply_failure_policy(step, step.failure)

    async def _call_until_answered(self, step: Step) -> StepOutput:
        """Make the forward call. If its process is lost, repeat it, with the same key, in the process that adopts it.

        Raises:
            ActivityError: The call has failed, and no other process can safely repeat it.
        """
        while True:
            request = step.call.request
            try:
                return await self._call_until_not_busy(step)
            except ActivityError:
                if step.stopped or not step.tool.repeatable:
                    raise
                if step.orphaned:
                    # The saga has replaced the call's process, and the new process may yet send the call again.
                    await wait_until(lambda: not step.orphaned or step.stopped, within=step.lease)
                # ``Step.adopt`` gives the call the id of the new process's request.
                was_adopted = step.call.request != request
                if step.stopped or not was_adopted:
                    raise
                # The lost process may have sent its request.
                step.stray_attempt = True

    async def _call_until_not_busy(self, step: Step) -> StepOutput:
        """Make the forward call, and retry while the provider is busy.

        A call that was turned away as busy had no effect. So this retry is safe even for a tool without a key.
        """
        pause = timedelta(seconds=1)
        attempts_left = BUSY_ATTEMPTS
        while True:
            output = await self._call_within_rate_limit(step)
            attempts_left -= 1
            failure = output.failure
            if failure is None or not failure.busy or not attempts_left:
                return output

            if not await self._pause_before_call(step, failure.retry_after or pause):
                return output
            pause *= 2

    async def _call_within_rate_limit(self, step: Step) -> StepOutput:
        """Make the forward call. If its activity only reserves a rate slot, wait for that slot and send it again."""
        has_slot = False
        while True:
            output = await call_forward(step, max_attempts=self._ledger.options.max_attempts, has_rate_slot=has_slot)
            delay = output.failure.rate_slot_in if output.failure else None
            if delay is None:
                return output
            slot = workflow.now() + delay
            if not await self._pause_before_call(step, delay):
                return output
            # After an outage, the calls whose slots have passed must not all be sent at once.
            has_slot = workflow.now() - slot < SHORT_WAIT

    async def _pause_before_call(self, step: Step, pause: timedelta) -> bool:
        """Wait before sending a call again that has had no effect, and return whether it is still wanted."""
        # Nothing is in flight now. So a cancel must not pass, or the outcome would count as unknown.
        with suppress(asyncio.CancelledError):
            await wait_until(lambda: step.stopped, within=pause)
        if step.stopped or step.withdrawn:
            return False
        return not (step.irreversible and self._cancelled_before_pivot())

    async def _undo_known_part(self, step: Step) -> None:
        """Undo the part of a failed call that its result identifies, then treat the call as unanswered.

        Say a tool has created two of three servers, and got no answer for the third. Its result names the two, which
        are deleted here. The third may exist too, so the step then gets the undo and the watch of any unknown call.
        """
        # An undo by key finds all parts at once, so it needs no separate run for the known part.
        needs_result = step.tool.undo is not None and not step.tool.undoes_by_key
        try:
            if needs_result and step.result is not None and not step.stopped:
                await undo_step(self._ledger, step)
        finally:
            # From here on the step stands for the rest of the call, which has no result and has had no undo.
            step.result = None
            step.stray_attempt = True
            step.compensation = Compensation.NONE
            step.evidence = "returned"
            step.wait = None

    async def _apply_failure_policy(self, step: Step, failure: Cause) -> None:
        """Fail the saga for a failed step, unless the call was refused or is allowed to fail, and leaves no effect."""
        # A refusal is returned to the caller, who may choose differently: the saga continues.
        if step.tool.on_failure == "rollback" and failure.kind is not CauseKind.REFUSED:
            self._ledger.fail(failure)
            return

        # The saga can continue only without this call's effect, so a call that may have had one is undone now.
        if step.outcome is Outcome.UNKNOWN and step.tool.undo is not None:
            await undo_step(self._ledger, step)
            await await_undo(self._ledger, step)
            if not step.stopped:
                await check_inline(self._ledger, step)

        # A step still awaits a check if its late request could take longer than a caller should wait. If a rollback
        # has stopped the step meanwhile, that runs its checks.
        is_left_unchecked = step.awaits_check and not step.stopped
        is_not_undone = step.outcome is Outcome.UNKNOWN and step.may_be_in_effect
        if is_left_unchecked or is_not_undone:
            self._ledger.fail(failure)


async def _take_snapshot(step: Step) -> None:
    """Read the object that a call will change, so that its old value is in the history before the call is made.

    Raises:
        ToolRefused: The object can't be read, or no undo could restore it.
        CancelledError: The step was stopped during the read.
    """
    try:
        step.snapshot = await call_read(step)
    except ToolRefused:
        # ``call_read`` reports every failure as a refusal, also that of a read which was cancelled.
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
    # Temporal retries only an attempt without a definite answer, and that attempt's request may still arrive.
    # This overrides ``Step.fail``: an attempt that has answered is no stray, even if its outcome is unknown.
    step.stray_attempt = output.attempt > 1


async def find_outcome(step: Step, error: ActivityError) -> None:
    """Record the outcome of a call whose last attempt ended with this error."""
    reason = error.cause
    if isinstance(reason, ApplicationError) and reason.type == REFUSED:
        step.fail(Outcome.REFUSED, CauseKind.REFUSED, reason.message)
        # The tool's code has not reached the provider, so this try does not use up an approval.
        step.not_called = NOT_CALLED in reason.details
        return
    was_not_taken = isinstance(reason, ActivityTimeout) and reason.type is TimeoutType.SCHEDULE_TO_START
    # A repeatable call may have had an earlier attempt, which its process did take.
    if was_not_taken and not step.tool.repeatable:
        step.refuse("not run, because its process did not take the call")
        return

    if isinstance(reason, CancelledError):
        step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
    elif isinstance(reason, ApplicationError) and reason.type == UNAVAILABLE:
        step.fail(Outcome.UNKNOWN, CauseKind.UNAVAILABLE, reason.message)
    else:
        step.fail(Outcome.UNKNOWN, CauseKind.UNKNOWN, str(reason or error))

    if step.tool.effect is Effect.READ:
        # However a read has failed, it has had no effect.
        step.outcome = Outcome.REFUSED
    elif not step.stopped:
        # A stopped step needs no probe here: its undo follows, or the rollback probes it if it is irreversible.
        await ask_probe(step)
        # The caller can't continue without a result, so a call that has landed without one has to be undone.
        if step.outcome is Outcome.DONE and step.result is None:
            step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


async def ask_probe(step: Step) -> None:
    """Ask the tool's probe, if it has one, about a call that returned no result.

    If the probe finds the effect, the step is done. But "not landed" does not make the step refused: a request can
    take effect after its error, as behind a proxy's 504.

    - A step that has an undo stays unknown, and is undone.
    - An irreversible step counts as refused only at the end of its window. If the window is longer than a caller
      should wait, the step stays unknown, and ``probe_pivot`` watches it in the background.
    """
    if step.tool.probe is None:
        return
    began = workflow.now()
    # No undo could remove an irreversible effect that shows up a moment later, so only such a call is probed again.
    probing_time = min(step.tool.lag_window, SHORT_WAIT) if step.irreversible else timedelta()
    probed = await _probe_for(step, probing_time)
    if probed.answer is ProbeAnswer.LANDED:
        step.outcome = Outcome.DONE
        step.failure = None
        return

    # A call has a reference once its provider has accepted it as pending. A probe has a ``failure`` if the provider
    # says that the call has failed for good.
    may_finish_later = step.call.reference is not None and not probed.failure
    if may_finish_later:
        return
    may_still_land = probing_time < step.window and not probed.failure
    if step.irreversible and may_still_land:
        # A probe that works, and yet can't tell, will know no more later. Such a step gets no watch: a person decides.
        # ``too_early`` means that the probe has found nothing while its worker knows of an attempt that may land.
        can_tell_later = probed.answer is ProbeAnswer.NOT_LANDED or probed.too_early or step.probe_unavailable
        step.watched_since = began if can_tell_later else None
    elif probed.answer is ProbeAnswer.NOT_LANDED and step.irreversible:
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
    # A read needs no probe: it is polled by being made again.
    polls = step.tool.probe is not None or step.tool.effect is Effect.READ
    # If the answer "pending" was lost and only the probe has given it, the step has been marked as unknown.
    step.outcome = None
    step.failure = None
    while step.outcome is None and step.wait is not None:
        wait = step.wait
        # A cancel only ends the pause. The step's own flags say whether it was stopped.
        with suppress(asyncio.CancelledError):
            if not _is_cancelled(step):
                await wait.until_due(polls=polls)
                # With a ``delivery``, a webhook or an operator has reported the outcome already.
                if polls and wait.delivery is None:
                    await _poll(step)

        if wait.delivery is not None:
            _record_completion(step, wait.delivery)
        elif step.outcome is None:
            _give_up_if_over(step, wait)

    step.wait = None
    if step.tool.effect is Effect.READ and step.result is None:
        # A read that was cancelled or is overdue has had no effect, so its outcome is not unknown.
        step.outcome = Outcome.REFUSED


def _give_up_if_over(step: Step, wait: Wait) -> None:
    """Stop waiting for a call that is still pending, if its step was cancelled or its deadline has passed."""
    # A poll that got another reference has begun a new wait, with a new deadline.
    is_current_wait = wait is step.wait
    if _is_cancelled(step):
        step.fail(Outcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it was pending")
    elif is_current_wait and wait.overdue:
        awaited = wait.pending.message or wait.pending.reference
        step.fail(Outcome.UNKNOWN, CauseKind.EXPIRED, f"waited for {awaited} until {as_time(wait.pending.deadline)}")


def _is_cancelled(step: Step) -> bool:
    """Whether a step has been stopped. An irreversible call never is: the saga has to learn its outcome.

    No exception shows the stop, because a running activity swallows its task's cancel.
    """
    return (step.stopped or step.withdrawn) and not step.irreversible


async def _poll(step: Step) -> None:
    """Ask the probe about a pending call, and record its outcome if it has ended."""
    probed = await call_probe(step)
    if probed.failure:
        _record_pending_failure(step, probed.failure)
    elif step.result is not None:
        # ``call_probe`` has stored the result that the probe found.
        step.outcome = Outcome.DONE
    elif probed.answer is ProbeAnswer.LANDED:
        # The caller can't continue without a result, so the call has to be undone.
        step.fail(Outcome.UNKNOWN, CauseKind.LIMIT, _NO_RESULT)


def _record_completion(step: Step, delivery: Delivery) -> None:
    """Record the outcome of a pending call that a webhook or an operator has reported."""
    step.completed_by = f"operator:{delivery.completion.by}"
    if delivery.result is None:
        _record_pending_failure(step, delivery.completion.failure)
    else:
        step.outcome = Outcome.DONE
        step.result = delivery.result


def _record_pending_failure(step: Step, reason: str) -> None:
    """Record that the provider says that a pending call has failed, without an effect."""
    step.refuse(reason)
    if step.tool.undoes_by_key and step.tool.undo is not None:
        # "Unknown" makes the undo run. An undo by key can't hit another party's effect, and it closes what the user
        # could still try again, such as a declined payment.
        step.outcome = Outcome.UNKNOWN
