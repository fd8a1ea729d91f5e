"""Reads a saga's steps from Temporal's event history.

A workflow that was terminated runs no more code, but its history shows each activity that it has scheduled. That is
enough to recover the saga, and to show it without a worker::

    scheduled   step:1         step 1 is unknown: it may have had its effect
    completed   step:1         step 1 is done, with this result
    scheduled   step:2         step 2 is unknown
    timed out   step:2         it stays unknown
    scheduled   step:2:undo    its compensation is pending

So the functions here mirror what ``saga/execution`` records in a live saga.

``RecordedStep`` is stored, so its field names are fixed. In a live ``SagaStep``, ``compensation`` is ``undo.status``,
``check`` is ``undo.recheck``, ``stray_attempt`` is ``forward.has_unanswered_attempt``, and ``left_out`` is
``payload_ref``.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple, TypeVar

from pydantic import Field, ValidationError
from temporalio.api.common.v1 import Payloads
from temporalio.api.enums.v1 import EventType, TimeoutType
from temporalio.api.failure.v1 import Failure
from temporalio.api.history.v1 import ActivityTaskScheduledEventAttributes as Scheduled
from temporalio.api.history.v1 import HistoryEvent
from temporalio.converter import DataConverter
from temporalio.exceptions import FailureError

from countermand.saga.model.activity_inputs import (
    REFUSED,
    STEP_ID,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoEvidence,
    UndoInput,
    UndoOutput,
    UndoRecheck,
)
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.pending import COMPLETE, Pending, ValidatedCompletion, step_of
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, CompensationStatus, PendingStep
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import (
    CallOutcome,
    FrozenModel,
    JsonObject,
    OptionalPayloadRef,
    OptionalSnapshot,
    ProbeAnswer,
    StepContext,
    Text,
)

T = TypeVar("T")

_PROBE = ".probe"


class RecordedStep(FrozenModel):
    """One step as recorded in history. The outcome of a call that was in flight is ``unknown``.

    If ``left_out`` is set, the step was carried without its arguments and result; the saga's histories have them.
    """

    tool: str
    call: StepContext
    args: JsonObject
    outcome: CallOutcome
    result: JsonObject | None = None
    snapshot: OptionalSnapshot = None
    conflict: Conflict | None = Field(default=None, exclude_if=lambda conflict: conflict is None)
    stray_attempt: bool = Field(default=True, description="False only if no attempt can take effect late.")
    lost_attempt: bool = Field(
        default=False, exclude_if=lambda lost: not lost, description="No worker has reported the end of some attempt."
    )
    partly_done: bool = Field(default=False, exclude_if=lambda partly: not partly)
    known_part: JsonObject | None = Field(
        default=None, exclude=True, description="The result of a failed call that may have had more of its effect."
    )
    compensation: CompensationStatus = CompensationStatus.NONE
    check: UndoRecheck | None = Field(
        default=None, exclude_if=lambda check: check is None, description="The latest check that has begun."
    )
    watched_since: datetime | None = Field(
        default=None,
        exclude_if=lambda since: since is None,
        description="Only handed over: a step that is read from a history is watched from the start again.",
    )
    undo_lands_until: datetime | None = Field(
        default=None, exclude_if=lambda until: until is None, description="Until when an unanswered undo may land."
    )
    evidence: UndoEvidence = "returned"
    vouched_by: str = Field(default="", exclude_if=lambda operator: not operator)
    undo_no: int | None = None
    started: datetime | None = None
    ended: datetime | None = None
    undo_started: datetime | None = None
    undo_ended: datetime | None = None
    failed_undo: datetime | None = Field(
        default=None, description="When an undo was done that the provider later reverted."
    )
    probe: ProbeAnswer | None = Field(
        default=None,
        exclude_if=lambda answer: answer is None,
        description="What the provider said about a call without an answer.",
    )
    pending: PendingStep | None = Field(default=None, exclude_if=lambda pending: pending is None)
    message: Text = ""
    left_out: OptionalPayloadRef = None

    @property
    def no(self) -> int:
        """The step's number, from 1."""
        return self.call.step_no

    @property
    def in_effect(self) -> bool:
        """Whether the call was neither refused nor undone. This can also be true of a read."""
        return self.outcome is not CallOutcome.REFUSED and self.compensation not in {
            CompensationStatus.DONE,
            CompensationStatus.NOOP,
        }

    @property
    def showed_no_change(self) -> bool:
        """Whether the step was an update after which its object looked as before."""
        return self.snapshot is not None and (self.snapshot.changed_nothing or self.snapshot.showed_no_change)

    @property
    def verified(self) -> bool:
        """Whether the step is undone, and its probe no longer finds the effect."""
        return self.evidence == "verified" and self.compensation in {CompensationStatus.DONE, CompensationStatus.NOOP}


def amounts_by_step(steps: Iterable[RecordedStep]) -> dict[int, dict[str, Money]]:
    """The money in the steps' results, by step number and field. It needs no tools, so any worker can replay it."""
    amounts: dict[int, dict[str, Money]] = {}
    for step in steps:
        for name, value in (step.result or {}).items():
            with suppress(ValidationError):
                amounts.setdefault(step.no, {})[name] = Money.model_validate(value)
    return amounts


async def recorded_steps(events: Iterable[HistoryEvent], converter: DataConverter) -> list[RecordedStep]:
    """The steps of one run, in order.

    Args:
        events: The run's complete history.
        converter: The workers' data converter, including the codec.
    """
    reader = _RunReader(converter)
    for event in events:
        await reader.read(event)
    reader.finish()
    return [reader.steps[no] for no in sorted(reader.steps)]


class _ScheduledCall(NamedTuple):
    """The activity of a forward call."""

    step_no: int
    task: Scheduled
    given: StepInput
    follows_lost_attempt: bool


class _RunReader:
    """Builds up the steps of one run, event by event.

    The event that ends an activity names only the event that has scheduled it. So the reader keeps each call, undo and
    probe under the id of that event.
    """

    def __init__(self, converter: DataConverter) -> None:
        self.steps: dict[int, RecordedStep] = {}
        self._converter = converter
        self._calls: dict[int, _ScheduledCall] = {}
        self._undos: dict[int, StepContext] = {}
        self._probed_step_nos: dict[int, int] = {}
        # The undos that need their locks and have had no response, by the id of the event that has scheduled them.
        self._unanswered_undos: dict[int, UndoInput] = {}
        self._ended: dict[int, datetime] = {}
        self._last_event_at = datetime.min.replace(tzinfo=UTC)

    async def read(self, event: HistoryEvent) -> None:
        """Apply the next event to the step that it concerns, if any."""
        when = event.event_time.ToDatetime(UTC)
        self._last_event_at = when
        if (received := await completion_in(event, self._converter)) is not None:
            self._read_completion(received, when)
        elif event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED:
            await self._read_scheduled(event, when)
        else:
            await self._read_end(event, when)

    def finish(self) -> None:
        """Record until when each unanswered undo may land. One without an end may have begun as the run was stopped."""
        for event_id, undo in self._unanswered_undos.items():
            no = undo.call.step_no
            ended = self._ended.get(event_id, self._last_event_at)
            self.steps[no] = _change(self.steps[no], undo_lands_until=ended + undo.lands_within)

    async def _read_scheduled(self, event: HistoryEvent, when: datetime) -> None:
        """Record the start of a call, undo or probe. Calls and undos have ids like ``step:2:undo``; probes don't."""
        task = event.activity_task_scheduled_event_attributes
        step_id = STEP_ID.match(task.activity_id)
        if step_id is None:
            if self._is_probe(task):
                given = await decode(self._converter, task.input, StepInput)
                self._probed_step_nos[event.event_id] = given.call.step_no
        elif step_id["undo"]:
            self._read_undo(event.event_id, await decode(self._converter, task.input, UndoInput), when)
        else:
            no = int(step_id["no"])
            given = await decode(self._converter, task.input, StepInput)
            earlier = self.steps.get(no)
            call = _ScheduledCall(no, task, given, follows_lost_attempt=earlier is not None and earlier.lost_attempt)
            self._calls[event.event_id] = call
            self.steps[no] = _start_forward(call, earlier, when)

    def _is_probe(self, task: Scheduled) -> bool:
        return any(task.activity_type.name == f"{step.tool}{_PROBE}" for step in self.steps.values())

    def _read_undo(self, event_id: int, given: UndoInput, when: datetime) -> None:
        """Record the start of an undo. One that covers only the known part of a failed call does not undo its step."""
        step = _start_undo(self.steps, given, when)
        if given.lands_within:
            self._unanswered_undos[event_id] = given
        # Say a call created two of three servers, and got no response for the third. The two are its known part.
        if step.known_part is not None and _has_result(given):
            # The rest of the effect may remain, and gets an undo without a result later.
            step = _change(step, compensation=CompensationStatus.NONE)
        else:
            self._undos[event_id] = given.call
        self.steps[step.no] = step

    async def _read_end(self, event: HistoryEvent, when: datetime) -> None:
        """If an event ends a call, an undo or a probe, apply its result to its step."""
        scheduled = scheduled_event_id(event)
        self._ended[scheduled] = when
        if _leaves_no_request(event):
            self._unanswered_undos.pop(scheduled, None)

        if scheduled in self._calls:
            call = self._calls[scheduled]
            no = call.step_no
            self.steps[no] = await _close_forward(self.steps[no], call, event, self._converter, when)
        elif scheduled in self._undos:
            undo = self._undos[scheduled]
            no = undo.step_no
            self.steps[no] = await _close_undo(self.steps[no], undo, event, self._converter, when)
        elif scheduled in self._probed_step_nos:
            no = self._probed_step_nos[scheduled]
            # A workflow that only undoes may probe a step before it has begun that step's undo.
            if no in self.steps:
                self.steps[no] = await _close_probe(self.steps[no], event, self._converter, when)

    def _read_completion(self, received: ValidatedCompletion, when: datetime) -> None:
        """Apply the end of a pending call or undo that a webhook or an operator has reported."""
        completion = received.completion
        step = self.steps.get(step_of(completion).step_no)
        # This run has scheduled nothing for the step, as when it has taken over an undo that was pending already.
        if step is None:
            return
        if completion.undo:
            compensation = CompensationStatus.FAILED if completion.failure else CompensationStatus.DONE
            step = _change(step, compensation=compensation, message=completion.failure, pending=None, undo_ended=when)
        else:
            step = _finished(step, received.result, completion.failure, when)
        self.steps[step.no] = step


def merge_runs(runs: Iterable[list[RecordedStep]]) -> list[RecordedStep]:
    """The union of the steps of several runs: resets leave earlier runs, recoveries and revocations add undos.

    If runs disagree on a step, the more certain outcome and compensation win.
    """
    # After a reset, one number may have been given to calls of two tools, so a step's name has both.
    steps: dict[tuple[int, str], RecordedStep] = {}
    # A step's first undo, as the number of its run and its number in that run.
    first_undos: dict[tuple[int, str], tuple[int, int]] = {}
    for run_no, run in enumerate(runs):
        for step in run:
            name = (step.no, step.tool)
            if step.undo_no is not None:
                # A retry keeps the place of the undo that failed.
                first_undos.setdefault(name, (run_no, step.undo_no))
            steps[name] = _merge(steps[name], step) if name in steps else step

    # Each run numbers its undos from 1, so they are numbered again across all runs.
    in_order_of_undos = sorted(first_undos, key=lambda name: first_undos[name])
    for undo_no, name in enumerate(in_order_of_undos, start=1):
        steps[name] = _change(steps[name], undo_no=undo_no)
    return [steps[name] for name in sorted(steps)]


def _merge(known: RecordedStep, other: RecordedStep) -> RecordedStep:
    """Combine two runs' versions of a step: the call from the run that knows more of it, and likewise the undo."""
    forward = max(known, other, key=_call_certainty)
    undo = max(known, other, key=_undo_certainty)
    start_times = [step.started for step in (known, other) if step.started is not None]
    # Once an undo has begun, only that undo can be pending.
    pending = forward.pending if undo.compensation is CompensationStatus.NONE else undo.pending
    return _change(
        forward,
        stray_attempt=known.stray_attempt or other.stray_attempt,
        lost_attempt=known.lost_attempt or other.lost_attempt,
        partly_done=known.partly_done or other.partly_done,
        started=min(start_times, default=None),
        compensation=undo.compensation,
        evidence=undo.evidence,
        check=undo.check,
        undo_started=undo.undo_started,
        undo_ended=undo.undo_ended,
        undo_lands_until=max(filter(None, (known.undo_lands_until, other.undo_lands_until)), default=None),
        pending=pending,
    )


def _call_certainty(step: RecordedStep) -> tuple[int, bool]:
    """Return a sort key that ranks calls by their evidence of an effect, then by whether they have their payloads.

    "Refused" ranks lowest: after a reset, one run may have made the call that was refused in the other.
    """
    order = (CallOutcome.REFUSED, CallOutcome.UNKNOWN, CallOutcome.DONE)
    return order.index(step.outcome), step.left_out is None


def _undo_certainty(step: RecordedStep) -> tuple[int, float]:
    """Return a sort key that ranks undos by certainty, then by end time: a repeated undo replaces the earlier one."""
    order = (
        CompensationStatus.NONE,
        CompensationStatus.PENDING,
        CompensationStatus.FAILED,
        CompensationStatus.NOOP,
        CompensationStatus.DONE,
    )
    ended = step.undo_ended.timestamp() if step.undo_ended else 0.0
    return order.index(step.compensation), ended


def scheduled_event_id(event: HistoryEvent) -> int:
    """The id of the event that scheduled the activity that this event closes; 0, which no event has, for others."""
    # In protobuf, the attributes of the other kinds of events are empty, so at most one of these is not 0.
    return (
        event.activity_task_completed_event_attributes.scheduled_event_id
        or event.activity_task_failed_event_attributes.scheduled_event_id
        or event.activity_task_timed_out_event_attributes.scheduled_event_id
        or event.activity_task_canceled_event_attributes.scheduled_event_id
    )


def _start_forward(call: _ScheduledCall, earlier: RecordedStep | None, when: datetime) -> RecordedStep:
    """The step of an attempt that was just scheduled. Until a later event says more, it may have had its effect."""
    return RecordedStep(
        tool=call.task.activity_type.name,
        call=call.given.call,
        args=call.given.args,
        snapshot=call.given.snapshot,
        outcome=CallOutcome.UNKNOWN,
        lost_attempt=True,
        started=earlier.started if earlier else when,
    )


def _start_undo(steps: Mapping[int, RecordedStep], given: UndoInput, when: datetime) -> RecordedStep:
    """Return the step of an undo that was just scheduled, with that undo under way."""
    step = steps.get(given.call.step_no) or _step_from_undo(given, when)
    step = _change(step, check=given.check)
    if given.check is not None and given.check.is_last:
        # The last recheck begins after the time in which a request can arrive.
        step = _change(step, stray_attempt=False)
    # The call was pending, and has failed. Its undo runs as a precaution, say so that the user can't try a declined
    # payment again. The executor counts such a step as unknown.
    if step.outcome is CallOutcome.REFUSED and step.call.reference:
        step = _change(step, outcome=CallOutcome.UNKNOWN)
    if given.call.undo_reference is None:
        # This is not a poll of a pending undo, so the saga no longer waits for what was pending.
        step = _change(step, pending=None)

    undo_no = step.undo_no
    if not undo_no:
        undo_no = 1 + max((other.undo_no or 0 for other in steps.values()), default=0)
    return _change(step, compensation=CompensationStatus.PENDING, undo_no=undo_no, undo_started=when)


def _step_from_undo(given: UndoInput, when: datetime) -> RecordedStep:
    """Rebuild a step from its undo's input, in a workflow that only undoes: a recovery, revocation or residuals."""
    has_answered = _has_result(given)
    return RecordedStep(
        tool=given.tool,
        # The undo's own key, and an operator's decision to overwrite a conflict, are no part of the call.
        call=given.call.model_copy(update={"key": given.call.step_key, "overwrite": None}),
        args=given.args,
        outcome=CallOutcome.DONE if has_answered else CallOutcome.UNKNOWN,
        result=given.result,
        snapshot=given.snapshot,
        started=when,
        left_out=given.left_out,
        stray_attempt=not has_answered,
    )


def _has_result(given: UndoInput) -> bool:
    """Whether an undo has the call's result, or the digest of a result that was too large to carry."""
    if given.result is not None:
        return True
    return given.left_out is not None and given.left_out.result is not None


async def _close_forward(
    step: RecordedStep, call: _ScheduledCall, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    """Return a step with the outcome that the end of an attempt shows. No refusal rules out an earlier attempt."""
    step = await _close_attempt(step, event, converter, when)
    # An activity with ``if_lost`` that no process takes leaves open whether the one before it has arrived.
    is_unconfirmed = call.given.if_lost and _was_not_taken(event)
    is_lost = event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_TIMED_OUT and not _was_not_taken(event)
    if not call.given.repeated and not is_unconfirmed:
        return _change(step, lost_attempt=is_lost)
    # A call that is resent for its undo has failed already, and only gains its result.
    outcome = CallOutcome.UNKNOWN if step.outcome is CallOutcome.REFUSED or step.call.for_undo else step.outcome
    return _change(step, outcome=outcome, stray_attempt=True, lost_attempt=is_lost or call.follows_lost_attempt)


async def _close_attempt(
    step: RecordedStep, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    """Return a step with the outcome of one activity of its call. After a timeout, it stays unknown."""
    if _was_not_taken(event):
        return _change(step, outcome=CallOutcome.REFUSED, stray_attempt=False, message="no process took it", ended=when)

    if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        output = await decode(converter, event.activity_task_completed_event_attributes.result, StepOutput)
        return _with_response(step, output, when)

    if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_FAILED:
        failure = event.activity_task_failed_event_attributes.failure
        is_refused = failure.application_failure_info.type == REFUSED
        return _change(
            step,
            outcome=CallOutcome.REFUSED if is_refused else CallOutcome.UNKNOWN,
            stray_attempt=not is_refused,
            ended=when,
            message=truncated(await failure_message(converter, failure)),
        )
    return _change(step, ended=when, message="timed out or cancelled")


def _was_not_taken(event: HistoryEvent) -> bool:
    """Whether an event says that an activity has timed out or was cancelled on its queue, before a worker took it."""
    if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_CANCELED:
        return not event.activity_task_canceled_event_attributes.started_event_id
    timeout = event.activity_task_timed_out_event_attributes.failure.timeout_failure_info.timeout_type
    return timeout == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START


def _leaves_no_request(event: HistoryEvent) -> bool:
    """Whether an event ends an activity that has had a result or a final error, or that has never begun."""
    is_final = event.activity_task_failed_event_attributes.failure.application_failure_info.non_retryable
    return event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED or is_final or _was_not_taken(event)


def _with_response(step: RecordedStep, output: StepOutput, when: datetime) -> RecordedStep:
    """Return a step with its call's response: a result, a failure, or that the call is pending."""
    step = _change(step, stray_attempt=False)
    if output.pending is not None:
        return _awaiting(step, output.pending, when)

    step = _change(step, result=output.result, snapshot=output.snapshot or step.snapshot, ended=when)
    failure = output.failure
    if failure is None:
        return _change(step, outcome=CallOutcome.DONE)

    step = _change(step, outcome=failure.outcome, partly_done=failure.partly_done, message=failure.message)
    # An output has this kind of failure only if the tool raised ``AtLeastPartlyDone``.
    if failure.kind is CauseKind.UNKNOWN:
        # The result names only a part of what the call may have done, so the call counts as unanswered.
        step = _change(step, result=None, known_part=output.result, stray_attempt=True)
    return step


async def _close_probe(
    step: RecordedStep, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    """Add a probe's answer. If the call landed, the probe's result is the call's result."""
    # A probe adds nothing if the call's result is known already, or if the probe itself has failed.
    if step.result is not None or event.event_type != EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        return step
    probed = await decode(converter, event.activity_task_completed_event_attributes.result, ProbeOutput)
    if probed.pending is not None:
        return _awaiting(step, probed.pending, when)
    # The probe was a poll of a pending call, which may have ended now.
    if step.pending is not None:
        return _finished(step, probed.result, probed.failure, when)
    step = _change(step, probe=probed.answer)
    # A call that has landed without a usable result, say a result that is too large, stays unknown.
    if probed.answer is not ProbeAnswer.LANDED or probed.result is None:
        return step
    return _change(step, outcome=CallOutcome.DONE, result=probed.result, snapshot=probed.snapshot or step.snapshot)


def _awaiting(step: RecordedStep, pending: Pending, when: datetime) -> RecordedStep:
    """Return a step whose call is pending at its provider, or still is."""
    call = step.call.model_copy(update={"reference": pending.reference})
    return _change(step, call=call, pending=pending.of_step(step.tool, call, when, step.pending))


def _finished(step: RecordedStep, result: JsonObject | None, failure: str, when: datetime) -> RecordedStep:
    """Return a pending step updated with its final result or failure; unchanged if there is neither."""
    if result is None and not failure:
        return step
    if result is not None:
        outcome = CallOutcome.DONE
    elif step.stray_attempt or step.outcome is CallOutcome.DONE:
        # The request of an earlier attempt may still take effect, or an earlier report contradicts this one.
        outcome = CallOutcome.UNKNOWN
    else:
        outcome = CallOutcome.REFUSED
    return _change(step, outcome=outcome, result=result, message=failure, pending=None, ended=when)


async def completion_in(event: HistoryEvent, converter: DataConverter) -> ValidatedCompletion | None:
    """Return the final completion (``done`` or ``failed``) that this event accepted as an update, if any."""
    update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
    if update.name != COMPLETE:
        return None
    received = await decode(converter, update.args, ValidatedCompletion)
    is_hint = received.completion.status == "changed"
    return None if is_hint else received


async def _close_undo(
    step: RecordedStep, undo: StepContext, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    """Return a step with the compensation that the end of its undo's activity shows."""
    if _was_not_taken(event):
        # The undo was sent to the process that made the call, which is gone. It is sent again, to any other process.
        return step

    if event.event_type != EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        # After a timeout or a cancel, this failure is empty.
        failure = event.activity_task_failed_event_attributes.failure
        message = "timed out or cancelled"
        if failure.message:
            message = truncated(await failure_message(converter, failure))
        # After any other failure, the undo is tried again in the background.
        is_final = failure.application_failure_info.non_retryable
        compensation = CompensationStatus.FAILED if is_final else CompensationStatus.PENDING
        return _change(step, compensation=compensation, undo_ended=when, message=message)

    undone = await decode(converter, event.activity_task_completed_event_attributes.result, UndoOutput)
    if undone.pending is not None:
        return _change(step, pending=undone.pending.of_step(step.tool, undo, when, step.pending))
    step = _change(step, partly_done=step.partly_done or undone.was_partial)
    # A recheck that finds nothing must not hide that an earlier undo has removed an effect.
    was_undone_before = step.check is not None and step.check.was_undone
    compensation = CompensationStatus.DONE if undone.effective or was_undone_before else CompensationStatus.NOOP
    return _change(step, compensation=compensation, evidence=undone.evidence, undo_ended=when, pending=None)


async def failure_message(converter: DataConverter, failure: Failure) -> str:
    """A failure's message, decrypted if failures are encrypted."""
    # Decoding changes a failure in place, and this one belongs to the history.
    decoded = Failure()
    decoded.CopyFrom(failure)
    error = await converter.decode_failure(decoded)
    return error.message if isinstance(error, FailureError) else str(error)


def _change(step: RecordedStep, **fields: object) -> RecordedStep:
    return step.model_copy(update=fields)


async def decode(converter: DataConverter, payloads: Payloads, hint: type[T]) -> T:
    """The first value of an event's input or result."""
    return (await converter.decode(payloads.payloads, [hint]))[0]
