"""Takes completions in whichever workflow waits for a step. One that it rejects leaves no event."""

from collections.abc import Callable, Sequence

from temporalio import workflow
from temporalio.exceptions import ApplicationError

from countermand.saga.audit.signatures import NOT_SIGNED, is_signed
from countermand.saga.execution.step import Step
from countermand.saga.execution.wait import Wait
from countermand.saga.model.pending import COMPLETE, Completion, Delivery, step_of
from countermand.saga.model.reports import Compensation

NOT_YET, NOT_AWAITED, INVALID = "NotYet", "NotAwaited", "InvalidCompletion"
"""Why a completion is rejected: its step is busy, does not wait for it, or will never take it."""

_MAX_HINTS = 200
"""Later hints are left to the regular checks, so that they can't fill the history."""


def check_signature(completion: Completion, approver: str) -> None:
    """Raise ``ApplicationError`` unless a completion is signed as its saga requires. A hint decides nothing."""
    if completion.status != "changed" and not is_signed(completion.signed_content(), completion.signature, approver):
        raise ApplicationError(f"{NOT_SIGNED} 'countermand saga complete'", type=INVALID, non_retryable=True)


def check_reference(completion: Completion, reference: str | None) -> None:
    """Raise ``ApplicationError`` if a completion names another request than its step has made."""
    if reference is not None and completion.reference not in {None, reference}:
        message = f"{completion.key} has another reference than {completion.reference!r}"
        raise ApplicationError(message, type=INVALID, non_retryable=True)


class CompletionHandler:
    """The update ``countermand.complete``."""

    def __init__(self, steps: Callable[[], Sequence[Step]], approver: str) -> None:
        self._steps, self._approver, self._hints = steps, approver, 0

    def register(self) -> None:
        """Serve the update from now on."""
        workflow.set_update_handler(COMPLETE, self._complete, validator=self._check)

    def _complete(self, delivery: Delivery) -> bool:
        step, wait = self._awaiting(delivery.completion)
        if delivery.completion.status == "changed":
            wait.hinted = True
            self._hints += 1
        else:
            wait.delivery, wait.listening = delivery, False
        if wait.pending.undo:
            # After its deadline, it was left to a person.
            step.compensation = Compensation.PENDING
        return True

    def _check(self, delivery: Delivery) -> None:
        check_signature(delivery.completion, self._approver)
        check_reference(delivery.completion, self._awaiting(delivery.completion)[1].pending.reference)

    def _awaiting(self, completion: Completion) -> tuple[Step, Wait]:
        step = next((step for step in self._steps() if step.call.step_key == str(step_of(completion))), None)
        if step is not None and (completion.status != "changed" or self._hints < _MAX_HINTS):
            if step.wait and step.wait.listening and step.wait.pending.key == completion.key:
                return step, step.wait
            running = step.task is not None and not step.task.done()
            if step.compensation is Compensation.PENDING if completion.undo else running:
                raise ApplicationError("its step is busy", type=NOT_YET)
        raise ApplicationError("its step does not wait for it", type=NOT_AWAITED)
