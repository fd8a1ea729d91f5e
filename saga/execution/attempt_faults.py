"""Describes an attempt at a call that has no result, from the failure of its activity."""

from dataclasses import dataclass
from datetime import timedelta

from temporalio.exceptions import ActivityError, ApplicationError, CancelledError

from countermand.saga.execution.activity_scheduling import fault_kind_of, was_not_taken, was_withdrawn
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.activity_inputs import CUT_OFF, NOT_CALLED, PAUSED, REFUSED, UNAVAILABLE, StepOutput
from countermand.saga.model.errors import FaultKind
from countermand.saga.model.reports import CauseKind
from countermand.saga.pipeline.attempts import CALLER_LEFT


@dataclass(frozen=True)
class AttemptFault:
    """Why an attempt has no result.

    Attributes:
        kind: Whether another attempt may succeed, and whether this one may still take effect.
        cause: The cause of the rollback, if the step fails with this fault.
        message: The explanation.
        had_no_effect: Whether that is certain for this attempt. An earlier one may still take effect.
        retry_after: The pause that the provider has asked for, if any.
        output: The activity's output, if it returned one.
        not_called: Whether the tool's code has not reached its provider, and is run again when its run is resumed.
        has_paused: Whether that is because its run has paused.
        is_unsent: Whether it is because its caller was gone, so that the attempt does not count.
        is_lost: Whether its worker went silent, so that the tool's code may still run.
    """

    kind: FaultKind
    cause: CauseKind
    message: str
    had_no_effect: bool = False
    retry_after: timedelta | None = None
    output: StepOutput | None = None
    not_called: bool = False
    has_paused: bool = False
    is_unsent: bool = False
    is_lost: bool = False


SENT_EARLIER = AttemptFault(
    FaultKind.UNANSWERED, CauseKind.UNKNOWN, "it was sent before its workflow was reset", is_lost=True
)
"""The fault of an attempt that another run has made."""


def fault_of(step: SagaStep, error: ActivityError, *, was_adopted: bool) -> AttemptFault:
    """Describe an attempt whose activity has failed."""
    reason = error.cause
    if was_not_taken(error):
        message = "not run, because its process did not take the call"
        return AttemptFault(FaultKind.REJECTED, CauseKind.REFUSED, message, had_no_effect=True)
    if isinstance(reason, CancelledError):
        # An adoption cancels the activity that is on the lost process's queue.
        kind = FaultKind.UNANSWERED if was_adopted else FaultKind.PERMANENT
        if was_withdrawn(error):
            return AttemptFault(kind, CauseKind.CANCELLED, "not run", had_no_effect=True)
        return AttemptFault(kind, CauseKind.CANCELLED, "cancelled while it ran")
    if not isinstance(reason, ApplicationError) or reason.type == CUT_OFF:
        return AttemptFault(FaultKind.UNANSWERED, CauseKind.UNKNOWN, str(reason or error), is_lost=True)

    if reason.type == REFUSED:
        return _refusal(step, reason, has_next_caller=was_adopted or step.client.orphaned)
    is_from_tool = reason.type == UNAVAILABLE
    return AttemptFault(
        fault_kind_of(error),
        CauseKind.UNAVAILABLE if is_from_tool else CauseKind.UNKNOWN,
        reason.message if is_from_tool else str(reason),
        retry_after=reason.next_retry_delay,
    )


def _refusal(step: SagaStep, reason: ApplicationError, *, has_next_caller: bool) -> AttemptFault:
    """Describe a refused attempt. That is the call's outcome only if no earlier attempt can take effect."""
    not_called = NOT_CALLED in reason.details
    awaits_retry = False
    if not_called:
        # The code's caller has left. The run that takes its place can make the call.
        # So can the retry of a node that has timed out. An unknown outcome would end the saga before that retry.
        awaits_retry = reason.message == CALLER_LEFT and step.record.stray_attempt
        kind = FaultKind.REJECTED if has_next_caller or awaits_retry else FaultKind.PERMANENT
    else:
        # The refusal may be the work of the earlier attempt, as with "already exists" or "key in use".
        kind = FaultKind.UNRECOGNIZED if step.record.stray_attempt else FaultKind.PERMANENT
    return AttemptFault(
        kind,
        CauseKind.REFUSED,
        reason.message,
        had_no_effect=True,
        not_called=not_called,
        has_paused=PAUSED in reason.details,
        is_unsent=awaits_retry,
    )
