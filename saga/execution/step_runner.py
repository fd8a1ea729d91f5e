"""The step runner: takes a registered step to its outcome.

A call can end without saying whether it had its effect, and the runner must never guess. It takes a step through
these stages, any of which may refuse the step::

    wait      for its siblings if it is irreversible (``pivot_waits.py``), then for its locks and its probe's baseline
    check     that no cancel and no reset forbid the call, and that it is not too large
    call      until the step is done, refused or unknown; ``forward_recovery.py`` retries and probes
    poll      only if the provider says that the call is pending
    confirm   only if it has a baseline, or was resent without a key (``attribution.py``)

An unknown step fails the saga, unless its tool is allowed to fail and the step can be undone at once.

A rollback stops the running steps and then undoes them. A client can also cancel a single call. ``step.py`` explains
unanswered attempts and rechecks.
"""

import asyncio
from contextlib import suppress
from datetime import timedelta

from temporalio import workflow

from countermand.saga.execution.activity_scheduling import call_probe, call_read
from countermand.saga.execution.attribution import confirm_effect, take_baseline
from countermand.saga.execution.forward_recovery import NO_RESULT, ForwardRecovery
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.open_sagas import publish_used_ids
from countermand.saga.execution.pivot_waits import PARALLEL_FAILED, running_steps_succeed
from countermand.saga.execution.resets import first_reached_after_reset, recall_call, reset_conflict
from countermand.saga.execution.size_limits import InFlightBytesLimiter, too_large
from countermand.saga.execution.step import SagaStep
from countermand.saga.execution.step_actions import claim_or_repeat
from countermand.saga.execution.timers import PollSchedule
from countermand.saga.execution.undo import await_undo, recheck_inline, undo_step
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.exception_formatting import as_time
from countermand.saga.model.lock_names import MAX_LOCKS
from countermand.saga.model.pending import ValidatedCompletion
from countermand.saga.model.reports import CauseKind, RollbackCause
from countermand.saga.model.types import CallOutcome, EffectKind, ProbeAnswer


class StepRunner:
    """Runs the steps of one saga; each in a separate task."""

    def __init__(self, saga: LiveSaga) -> None:
        self._saga = saga
        self._in_flight = InFlightBytesLimiter()
        # The steps whose turn at their locks has begun, and has not ended.
        self._at_locks: list[SagaStep] = []

    async def run(self, step: SagaStep) -> None:
        """Run a step to its outcome. Never raises: the step has the outcome."""
        has_turn = await self._wait_for_turn(step)
        if has_turn and await self._may_run(step):
            publish_used_ids(step)
            await self._call(step)
        self._at_locks = [other for other in self._at_locks if other is not step]
        self._saga.journal.record_outcome(step)
        # Until this saga has a record, only the lock keeps a payment that it relies on from being revoked.
        if step.leaves_no_effect and not step.reuses_payment:
            self._saga.locks.release([step])
            self._saga.locks.release_probe_lock(step)

    async def _wait_for_turn(self, step: SagaStep) -> bool:
        """Wait for a step's locks and, if it is irreversible, for parallel steps. Return whether it may continue."""
        if step.irreversible and not await running_steps_succeed(self._saga, step):
            step.refuse(PARALLEL_FAILED)
            return False
        if not step.call.locks and not step.tool.probes_by_values:
            return True
        return await self._lock(step)

    async def _lock(self, step: SagaStep) -> bool:
        """Take a step's locks, and return whether it may run. With ``once_per``, it may get an earlier result."""
        if len(step.call.locks) > MAX_LOCKS:
            step.refuse(f"not run: it needs more than {MAX_LOCKS} locks: divide it into several calls")
            return False

        with step.scheduling.awaiting_locks():
            try:
                await self._take_turn_at_locks(step)
                await self._saga.locks.acquire(
                    [step], self._saga.options.lock_timeout, used=step.client_options.waited_for_locks
                )
                if step.once_per.action:
                    await claim_or_repeat(step, self._saga.steps, self._saga.options.recovery_time)
                if step.tool.probes_by_values and step.outcome is None and too_large(step) is None:
                    await take_baseline(self._saga, step)
            except ToolRefused as refusal:
                step.refuse(str(refusal))
            except asyncio.CancelledError:
                step.cancel_before_call()
            else:
                # The saga may have failed, or may have been cancelled, while the step waited.
                is_stopped = step.scheduling.is_stopped or self._saga.is_cancelled_before_pivot
                if is_stopped or self._saga.failure is not None:
                    step.cancel_before_call()
        return step.outcome is None

    async def _take_turn_at_locks(self, step: SagaStep) -> None:
        """Wait for the steps of this saga that have a lock in common with ``step``. A lock keeps only other sagas out.

        A turn includes the step's recovery, and its undo if it fails alone. Steps go in order, except that an
        irreversible one first waits for its siblings, which may include ``step``.
        """
        earlier = self._saga.steps[: step.no - 1]
        ahead = [other for other in earlier if other.scheduling.task and not other.irreversible]
        locks = set(step.call.locks)

        def is_free() -> bool:
            unfinished = [other for other in ahead if other.outcome is None]
            return all(locks.isdisjoint(other.call.locks) for other in (*unfinished, *self._at_locks))

        # Another step may take its turn between the wake-up and this task.
        while not is_free():
            await workflow.wait_condition(is_free)
        self._at_locks.append(step)

    async def _may_run(self, step: SagaStep) -> bool:
        """Make the last checks, and wait for room to send the call. On failure, record why and return False."""
        if step.irreversible and self._saga.is_cancelled_before_pivot:
            step.cancel_before_call()
            return False
        if first_reached_after_reset(f"step {step.no}"):
            conflict = await reset_conflict(self._saga, before=step.no)
            if conflict is not None:
                self._saga.fail(conflict)
                why = "not run, because this run differs from the one before the reset"
                step.fail(CallOutcome.REFUSED, CauseKind.TERMINATED, why)
                return False
        if (why := too_large(step)) is not None:
            step.refuse(why)
            return False

        try:
            # If an attempt is unanswered, this call was sent before a reset, and the read could see its write.
            if step.tool.is_restorable and not step.record.stray_attempt:
                await _take_snapshot(step, self._saga.options.recovery_time)
            await self._in_flight.acquire(step)
        except ToolRefused as refusal:
            step.refuse(str(refusal))
        except asyncio.CancelledError:
            step.cancel_before_call()
        return step.outcome is None

    async def _call(self, step: SagaStep) -> None:
        """Make the call. If a cancel or a bug interrupts it, the request may have been sent: its outcome is unknown."""
        try:
            await self._call_forward(step)
        except asyncio.CancelledError:
            step.fail(CallOutcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it ran")
        except Exception as error:  # noqa: BLE001 - a bug must fail the saga, not retry the workflow task forever
            cause = step.fail(CallOutcome.UNKNOWN, CauseKind.BUG, f"{type(error).__name__}: {error}")
            self._saga.fail(cause)
        finally:
            step.client.end_call()
            self._in_flight.release(step)

    async def _call_forward(self, step: SagaStep) -> None:
        """Make the call, find out its outcome, and decide what a failure means for the saga."""
        if not await recall_call(self._saga, step, "start"):
            await ForwardRecovery(self._saga, step).run()
            if step.forward.failure is not None:
                # If the workflow was reset to a task during the call, the new run's activity has refused it.
                await recall_call(self._saga, step, "end")
        # Only ``AtLeastPartlyDone`` produces this kind of failure.
        if step.record.partly_done and step.forward.failure and step.forward.failure.kind is CauseKind.UNKNOWN:
            await self._undo_known_part(step, step.forward.failure)

        if step.polling is not None:
            # A pending call may take days, and must not hold up the saga's other calls.
            self._in_flight.release(step)
            await await_outcome(step)

        has_succeeded = step.outcome is CallOutcome.DONE or step.call.for_undo
        if has_succeeded and step.record.result is not None:
            is_visible = await confirm_effect(step, step.record.result)
            self._saga.locks.release_probe_lock(step, is_visible=is_visible)

        # The rollback that has stopped a step also undoes it.
        if step.forward.failure and not step.scheduling.stopped_by_rollback:
            await self._apply_failure_policy(step, step.forward.failure)

    async def _undo_known_part(self, step: SagaStep, failure: RollbackCause) -> None:
        """Undo the part of a failed call that its result identifies, then treat the call as unanswered.

        Say a tool created two of three servers, and got no response for the third. Its result names the two, which
        are deleted here. The third may exist too, so the step then gets the undo and the watch of any unknown call.
        """
        # An undo by key finds all parts at once, so it needs no separate run for the known part.
        needs_result = step.tool.undo is not None and not step.tool.undoes_by_key
        try:
            if needs_result and step.record.result is not None and not step.scheduling.stopped_by_rollback:
                await undo_step(self._saga, step)
                is_removed = step.was_undone and workflow.patched("a removed part is reported")
                step.undo.record_removed_part(is_removed=is_removed)
        finally:
            may_remain = needs_result and step.record.result is not None and not step.was_undone
            if may_remain and workflow.patched("a part that may remain is an answer"):
                # A probe by values looks for the whole effect, so it must not rule out this part.
                step.forward.record_answer(failure.message)
            # From here on the step stands for the rest of the call, which has no result and has had no undo.
            step.forward.discard_partial_result()
            step.undo.reset()
            step.stop_polling()

    async def _apply_failure_policy(self, step: SagaStep, failure: RollbackCause) -> None:
        """Fail the saga for a failed step, unless the call was refused or is allowed to fail, and leaves no effect."""
        # A refusal is returned to the caller, who may choose differently: the saga continues.
        if step.tool.fails_saga and failure.kind is not CauseKind.REFUSED:
            self._saga.fail(failure)
            return

        # The saga can continue only without this call's effect, so a call that may have had one is undone now.
        if step.outcome is CallOutcome.UNKNOWN and step.tool.undo is not None:
            await undo_step(self._saga, step)
            await await_undo(self._saga, step)
            if not step.scheduling.stopped_by_rollback:
                await recheck_inline(self._saga, step)

        # A step still awaits a recheck if its late request could take longer than a caller should wait. If a rollback
        # stopped the step meanwhile, the rollback runs the rechecks.
        is_left_unchecked = step.awaits_recheck and not step.scheduling.stopped_by_rollback
        is_not_undone = step.outcome is CallOutcome.UNKNOWN and step.may_be_in_effect
        if is_left_unchecked or is_not_undone:
            self._saga.fail(failure)


async def _take_snapshot(step: SagaStep, recovery_timeout: timedelta) -> None:
    """Read the object that a call will change, so that its old value is in the history before the call is made.

    Raises:
        ToolRefused: The object can't be read, or no undo could restore it.
        CancelledError: The step was stopped during the read.
    """
    try:
        step.forward.record_snapshot(await call_read(step, recovery_timeout))
    except ToolRefused:
        # ``call_read`` reports every failure as a refusal, also that of a read which was cancelled.
        if not _is_cancelled(step):
            raise
    if _is_cancelled(step):
        raise asyncio.CancelledError


async def await_outcome(step: SagaStep) -> None:
    """Wait until a pending call is done, has failed, is overdue or is cancelled, and record that."""
    # A read needs no probe: it is polled by being made again.
    polls = step.tool.probe is not None or step.tool.effect is EffectKind.READ
    # If the "pending" response was lost and only the probe reported it, the step is marked as unknown.
    step.forward.reopen()
    while step.outcome is None and step.polling is not None:
        wait = step.polling
        # A cancel only ends the pause. The step's own flags say whether it was stopped.
        with suppress(asyncio.CancelledError):
            if not _is_cancelled(step):
                await wait.until_due(polls=polls)
                # Skip the poll if a webhook or an operator already reported the outcome.
                if polls and wait.received is None:
                    await _poll(step)

        if wait.received is not None:
            _record_completion(step, wait.received)
        elif step.outcome is None:
            _give_up_if_over(step, wait)

    step.stop_polling()
    if step.tool.effect is EffectKind.READ and step.record.result is None:
        # A read that was cancelled or is overdue has had no effect, so its outcome is not unknown.
        step.forward.revise_outcome(CallOutcome.REFUSED)


def _give_up_if_over(step: SagaStep, wait: PollSchedule) -> None:
    """Stop waiting for a call that is still pending, if its step was cancelled or its deadline has passed."""
    # A poll that got another reference has begun a new wait, with a new deadline.
    is_current_wait = wait is step.polling
    if _is_cancelled(step):
        step.fail(CallOutcome.UNKNOWN, CauseKind.CANCELLED, "cancelled while it was pending")
    elif is_current_wait and wait.overdue:
        awaited = wait.pending.message or wait.pending.reference
        step.fail(
            CallOutcome.UNKNOWN, CauseKind.EXPIRED, f"waited for {awaited} until {as_time(wait.pending.deadline)}"
        )


def _is_cancelled(step: SagaStep) -> bool:
    """Whether a step has been stopped. An irreversible call never is: the saga has to learn its outcome.

    No exception shows the stop, because a running activity swallows its task's cancel.
    """
    return step.scheduling.is_stopped and not step.irreversible


async def _poll(step: SagaStep) -> None:
    """Ask the probe about a pending call, and record its outcome if it has ended."""
    probed = await call_probe(step)
    if probed.failure:
        step.record_pending_failure(probed.failure)
    elif step.record.result is not None:
        # ``call_probe`` has stored the result that the probe found.
        step.forward.succeed(step.record.result)
    elif probed.answer is ProbeAnswer.LANDED:
        # The caller can't continue without a result, so the call has to be undone.
        step.fail(CallOutcome.UNKNOWN, CauseKind.LIMIT, NO_RESULT)


def _record_completion(step: SagaStep, received: ValidatedCompletion) -> None:
    """Record the outcome of a pending call that a webhook or an operator has reported."""
    step.forward.attribute_to(f"operator:{received.completion.by}")
    if received.result is None:
        step.record_pending_failure(received.completion.failure)
    else:
        step.forward.succeed(received.result)
