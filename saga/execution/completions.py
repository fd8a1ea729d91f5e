"""Takes the report on a pending call or undo, in whichever workflow waits for it.

A webhook or an operator sends a ``StepCompletion``. One with the status ``changed`` is only a hint to poll now.
"""

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.signatures import NOT_SIGNED, is_signed
from countermand.saga.execution.live_saga import LiveSaga
from countermand.saga.execution.step import PollSchedule, SagaStep
from countermand.saga.model.pending import COMPLETE, StepCompletion, ValidatedCompletion, step_of
from countermand.saga.model.reports import CompensationStatus, SagaState

NOT_YET = "NotYet"
"""The error type for a completion whose step is busy, and may take it later."""

NOT_AWAITED = "NotAwaited"
"""The error type for a completion whose step does not wait for it."""

INVALID = "InvalidCompletion"
"""The error type for a completion that its step will never take."""

_MAX_HINTS = 200
"""How many hints (completions with status ``changed``) a workflow accepts, so that they can't fill its history."""


def check_signature(completion: StepCompletion, approver: str) -> None:
    """Raise ``ApplicationError`` unless a completion is signed as its saga requires. A hint decides nothing."""
    is_hint = completion.status == "changed"
    if not is_hint and not is_signed(completion.signed_content(), completion.signature, approver):
        raise ApplicationError(f"{NOT_SIGNED} 'countermand saga complete'", type=INVALID, non_retryable=True)


def check_reference(completion: StepCompletion, reference: str | None) -> None:
    """Raise ``ApplicationError`` if a completion's provider reference differs from its step's."""
    if reference is None or completion.reference is None:
        return
    if completion.reference != reference:
        message = f"{completion.key} has another reference than {completion.reference!r}"
        raise ApplicationError(message, type=INVALID, non_retryable=True)


class CompletionHandler:
    """Handles the update ``countermand.complete``, which reports on a pending call or undo."""

    def __init__(self, saga: LiveSaga) -> None:
        self._saga = saga
        self._hints = 0

    def register(self) -> None:
        """Serve the update from now on."""
        workflow.set_update_handler(COMPLETE, self._complete, validator=self._check)

    def _complete(self, received: ValidatedCompletion) -> bool:
        """Hand a completion to the step's poll schedule, which wakes the task that acts on it."""
        step = self._step_of(received.completion)
        if self._is_retraction(step, received.completion):
            self._saga.retract(step, received.completion)
            return True
        if _ends_retries(step, received.completion):
            step.undo.revert(received.completion.failure)
            step.undo.stop_retries()
            self._saga.journal.record_undo(step, f"operator:{received.completion.by}")
            return True

        wait = _wait_for(step, received.completion)
        if received.completion.status == "changed":
            wait.poll_now()
            self._hints += 1
        else:
            wait.complete(received)
        if wait.pending.undo:
            # An overdue undo is marked as failed. Rescheduling it makes the workflow process the completion.
            step.undo.schedule()
        return True

    def _check(self, received: ValidatedCompletion) -> None:
        """The update's validator. A completion that it rejects leaves no event in the history."""
        completion = received.completion
        check_signature(completion, self._saga.options.approver)
        step = self._step_of(completion)
        if self._is_retraction(step, completion):
            check_reference(completion, step.call.reference)
        elif not _ends_retries(step, completion):
            check_reference(completion, _wait_for(step, completion).pending.reference)

    def _step_of(self, completion: StepCompletion) -> SagaStep:
        """The step that a completion is about. Raises ``ApplicationError`` if this workflow does not take it."""
        step_key = step_of(completion).call_key
        step = next((step for step in self._saga.steps if step.call.step_key == step_key), None)
        is_excess_hint = completion.status == "changed" and self._hints >= _MAX_HINTS
        if step is None or is_excess_hint:
            raise ApplicationError("its step does not wait for it", type=NOT_AWAITED)
        return step

    def _is_retraction(self, step: SagaStep, completion: StepCompletion) -> bool:
        """Whether a completion reports the failure of a pending call that is done, in a saga that may still commit."""
        # A step without a task was taken over from another workflow, only to be undone.
        has_returned = step.scheduling.task is not None and step.scheduling.task.done()
        was_pending_and_is_done = has_returned and step.is_finished and step.call.reference is not None
        may_commit = self._saga.state is SagaState.OPEN and self._saga.failure is None
        return bool(completion.failure) and not completion.undo and was_pending_and_is_done and may_commit


def _ends_retries(step: SagaStep, completion: StepCompletion) -> bool:
    """Whether a completion says that an undo, which has not succeeded so far, has failed for good.

    Say a refund returns, and its provider takes it back. The probe still finds the charge, so the undo is retried. But
    the provider answers its key as before, and only this report makes another key safe.
    """
    is_of_latest_key = bool(completion.failure) and completion.key == step.undo_key
    # The saga's own workflow may be handing the step over, and would then lose the report.
    is_handed_over = step.scheduling.task is None
    return is_of_latest_key and is_handed_over and step.undo.has_failed and step.polling is None


def _wait_for(step: SagaStep, completion: StepCompletion) -> PollSchedule:
    """The poll schedule with which a step waits for a completion.

    Raises:
        ApplicationError: ``NOT_YET`` if the sender should try again, and otherwise ``NOT_AWAITED``.
    """
    wait = step.polling
    # A call and its undo have different keys, so a late completion of the call can't end the wait for its undo.
    if wait is not None and wait.listening and wait.pending.key == completion.key:
        return wait

    # A webhook can arrive before the "pending" response, or during a poll.
    if completion.undo:
        is_busy = step.record.compensation is CompensationStatus.PENDING
    else:
        is_busy = step.scheduling.task is not None and not step.scheduling.task.done()
    if is_busy:
        raise ApplicationError("its step is busy", type=NOT_YET)
    raise ApplicationError("its step does not wait for it", type=NOT_AWAITED)
