"""Reads a saga's steps from Temporal's history, which is the only ledger."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import TypeVar

from pydantic import Field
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
    Check,
    Evidence,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
)
from countermand.saga.model.conflicts import Conflict
from countermand.saga.model.pending import COMPLETE, Delivery, Pending, step_of
from countermand.saga.model.reports import CauseKind, Compensation, PendingStep
from countermand.saga.model.sizes import truncated
from countermand.saga.model.types import (
    Frozen,
    JsonObject,
    OptionalSnapshot,
    Outcome,
    ProbeAnswer,
    Reference,
    StepContext,
    Text,
)

T = TypeVar("T")

_PROBE = ".probe"


class RecordedStep(Frozen):
    """One step as recorded in history. The outcome of a call that was in flight is ``unknown``.

    If ``left_out`` is set, the step was carried without its arguments and result; the saga's histories have them.
    """

    tool: str
    call: StepContext
    args: JsonObject
    outcome: Outcome
    result: JsonObject | None = None
    snapshot: OptionalSnapshot = None
    conflict: Conflict | None = Field(default=None, exclude_if=lambda conflict: conflict is None)
    stray_attempt: bool = Field(default=True, description="False only if the first attempt was answered.")
    partly_done: bool = Field(default=False, exclude_if=lambda partly: not partly)
    known_part: JsonObject | None = Field(
        default=None, exclude=True, description="The result of a failed call that may have had more of its effect."
    )
    compensation: Compensation = Compensation.NONE
    check: Check | None = Field(
        default=None, exclude_if=lambda check: check is None, description="The latest check that has begun."
    )
    watched_since: datetime | None = Field(
        default=None,
        exclude_if=lambda since: since is None,
        description="Only handed over: a step that is read from a history is watched from the start again.",
    )
    evidence: Evidence = "returned"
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
    left_out: Reference = None

    @property
    def no(self) -> int:
        """The step's number, from 1."""
        return self.call.step_no

    @property
    def in_effect(self) -> bool:
        """Whether the call was neither refused nor undone. This can also be true of a read."""
        return self.outcome is not Outcome.REFUSED and self.compensation not in {Compensation.DONE, Compensation.NOOP}

    @property
    def verified(self) -> bool:
        """Whether it is undone, and its probe no longer finds the effect."""
        return self.evidence == "verified" and self.compensation in {Compensation.DONE, Compensation.NOOP}


async def recorded_steps(events: Iterable[HistoryEvent], converter: DataConverter) -> list[RecordedStep]:
    """The steps of one run, in order.

    Args:
        events: The run's complete history.
        converter: The workers' data converter, including the codec.
    """
    steps: dict[int, RecordedStep] = {}
    calls: dict[int, tuple[int, Scheduled]] = {}
    undos: dict[int, StepContext] = {}
    probes: dict[int, int] = {}
    for event in events:
        when = event.event_time.ToDatetime(UTC)
        await _add_completion(steps, event, converter, when)
        if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED:
            task = event.activity_task_scheduled_event_attributes
            step = STEP_ID.match(task.activity_id)
            if step is None:
                if task.activity_type.name in {f"{known.tool}{_PROBE}" for known in steps.values()}:
                    probes[event.event_id] = (await decode(converter, task.input, StepInput)).call.step_no
                continue
            if step["undo"]:
                given = await decode(converter, task.input, UndoInput)
                steps[given.call.step_no] = undone = _start_undo(steps, given, when)
                if undone.known_part is not None and _has_result(given):
                    # This undo covers only the known part of the effect; the rest may remain.
                    steps[undone.no] = _change(undone, compensation=Compensation.NONE)
                else:
                    undos[event.event_id] = given.call
            else:
                calls[event.event_id] = int(step["no"]), task
                steps[int(step["no"])] = await _start_forward(task, converter, when)
            continue
        closed = scheduled_event_id(event)
        probed = steps.get(probes.get(closed, 0))
        if probed is not None:
            steps[probed.no] = await _close_probe(probed, event, converter, when)
        if closed in calls:
            no, task = calls[closed]
            steps[no] = await _close_forward(steps[no], task, event, converter, when)
        if closed in undos:
            undo = undos[closed]
            steps[undo.step_no] = await _close_undo(steps[undo.step_no], undo, event, converter, when)
    return [steps[no] for no in sorted(steps)]


def merge_runs(runs: Iterable[list[RecordedStep]]) -> list[RecordedStep]:
    """The union of the steps of several runs: resets leave earlier runs, recoveries and revocations add undos.

    If runs disagree on a step, the more certain outcome and compensation win.
    """
    steps: dict[tuple[int, str], RecordedStep] = {}
    began: dict[tuple[int, str], tuple[int, int]] = {}
    for run_no, step in ((run_no, step) for run_no, run in enumerate(runs) for step in run):
        if step.undo_no is not None:
            # A retry keeps the place of the undo that failed.
            began.setdefault((step.no, step.tool), (run_no, step.undo_no))
        known = steps.get((step.no, step.tool))
        steps[step.no, step.tool] = step if known is None else _merge(known, step)
    # Each run numbers its undos from 1.
    for undo_no, name in enumerate(sorted(began, key=began.__getitem__), start=1):
        steps[name] = _change(steps[name], undo_no=undo_no)
    return sorted(steps.values(), key=lambda step: (step.no, step.tool))


_BY_CERTAINTY = (Outcome.REFUSED, Outcome.UNKNOWN, Outcome.DONE)


def _merge(known: RecordedStep, other: RecordedStep) -> RecordedStep:
    # After a reset, one run may have made the call that was refused in the other.
    forward = max(known, other, key=lambda step: (_BY_CERTAINTY.index(step.outcome), step.left_out is None))
    undo = max(known, other, key=_undo_certainty)
    return _change(
        forward,
        stray_attempt=known.stray_attempt or other.stray_attempt,
        partly_done=known.partly_done or other.partly_done,
        started=min(filter(None, (known.started, other.started)), default=None),
        compensation=undo.compensation,
        evidence=undo.evidence,
        check=undo.check,
        undo_started=undo.undo_started,
        undo_ended=undo.undo_ended,
        pending=(forward if undo.compensation is Compensation.NONE else undo).pending,
    )


def _undo_certainty(step: RecordedStep) -> tuple[int, float]:
    """Return a sort key that ranks undos by certainty, then by end time: a repeated undo replaces the earlier one."""
    order = (Compensation.NONE, Compensation.PENDING, Compensation.FAILED, Compensation.NOOP, Compensation.DONE)
    return order.index(step.compensation), step.undo_ended.timestamp() if step.undo_ended else 0.0


def scheduled_event_id(event: HistoryEvent) -> int:
    """The id of the event that scheduled the activity that this event closes; 0, which no event has, for others."""
    return (
        event.activity_task_completed_event_attributes.scheduled_event_id
        or event.activity_task_failed_event_attributes.scheduled_event_id
        or event.activity_task_timed_out_event_attributes.scheduled_event_id
        or event.activity_task_canceled_event_attributes.scheduled_event_id
    )


async def _start_forward(task: Scheduled, converter: DataConverter, when: datetime) -> RecordedStep:
    given = await decode(converter, task.input, StepInput)
    return RecordedStep(
        tool=task.activity_type.name,
        call=given.call,
        args=given.args,
        snapshot=given.snapshot,
        outcome=Outcome.UNKNOWN,
        started=when,
    )


def _start_undo(steps: Mapping[int, RecordedStep], given: UndoInput, when: datetime) -> RecordedStep:
    step = steps.get(given.call.step_no)
    if step is None:
        # This workflow only undoes: a recovery, a revocation, or an operator's decision.
        step = RecordedStep(
            tool=given.tool,
            call=given.call.model_copy(update={"key": given.call.step_key, "overwrite": None}),
            args=given.args,
            outcome=Outcome.DONE if _has_result(given) else Outcome.UNKNOWN,
            result=given.result,
            snapshot=given.snapshot,
            started=when,
            left_out=given.left_out,
            stray_attempt=not _has_result(given),
        )
    step = _change(step, check=given.check)
    if given.check is not None and given.check.is_last:
        step = _change(step, stray_attempt=False)
    if step.outcome is Outcome.REFUSED and step.call.reference:
        step = _change(step, outcome=Outcome.UNKNOWN)
    if given.call.undo_reference is None:
        step = _change(step, pending=None)
    undo_no = step.undo_no or 1 + max((other.undo_no or 0 for other in steps.values()), default=0)
    return _change(step, compensation=Compensation.PENDING, undo_no=undo_no, undo_started=when)


def _has_result(given: UndoInput) -> bool:
    return given.result is not None or (given.left_out is not None and given.left_out.result is not None)


async def _close_forward(
    step: RecordedStep, task: Scheduled, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    timeout = event.activity_task_timed_out_event_attributes.failure.timeout_failure_info.timeout_type
    if timeout == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START and task.retry_policy.maximum_attempts == 1:
        return _change(step, outcome=Outcome.REFUSED, stray_attempt=False, message="no process took it", ended=when)
    if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        payloads = event.activity_task_completed_event_attributes.result
        output = await decode(converter, payloads, StepOutput)
        step = _change(step, stray_attempt=output.attempt > 1)
        if output.pending is not None:
            return _awaiting(step, output.pending, when)
        step = _change(step, outcome=Outcome.DONE, result=output.result, ended=when)
        step = _change(step, snapshot=output.snapshot or step.snapshot)
        if (failed := output.failure) is not None:
            step = _change(step, outcome=failed.outcome, partly_done=failed.partly_done, message=failed.message)
            if failed.kind is CauseKind.UNKNOWN:
                step = _change(step, result=None, known_part=output.result, stray_attempt=True)
        return step
    if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_FAILED:
        failure = event.activity_task_failed_event_attributes.failure
        refused = failure.application_failure_info.type == REFUSED
        outcome = Outcome.REFUSED if refused else Outcome.UNKNOWN
        return _change(
            step,
            outcome=outcome,
            stray_attempt=not refused,
            ended=when,
            message=truncated(await failure_message(converter, failure)),
        )
    return _change(step, ended=when, message="timed out or cancelled")


async def _close_probe(
    step: RecordedStep, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    """Add a probe's answer. If the call landed, the probe's result is the call's result."""
    if step.result is not None or event.event_type != EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        return step
    probed = await decode(converter, event.activity_task_completed_event_attributes.result, ProbeOutput)
    if probed.pending is not None:
        return _awaiting(step, probed.pending, when)
    if step.pending is not None:
        return _finished(step, probed.result, probed.failure, when)
    step = _change(step, probe=probed.answer)
    if probed.answer is not ProbeAnswer.LANDED or probed.result is None:
        return step
    return _change(step, outcome=Outcome.DONE, result=probed.result)


def _awaiting(step: RecordedStep, pending: Pending, when: datetime) -> RecordedStep:
    call = step.call.model_copy(update={"reference": pending.reference})
    return _change(step, call=call, pending=pending.of_step(step.tool, call, when, step.pending))


def _finished(step: RecordedStep, result: JsonObject | None, failure: str, when: datetime) -> RecordedStep:
    """Return a pending step updated with its final result or failure; unchanged if there is neither."""
    if result is None and not failure:
        return step
    failed = Outcome.UNKNOWN if step.stray_attempt else Outcome.REFUSED
    outcome = failed if result is None else Outcome.DONE
    return _change(step, outcome=outcome, result=result, message=failure, pending=None, ended=when)


async def _add_completion(
    steps: dict[int, RecordedStep], event: HistoryEvent, converter: DataConverter, when: datetime
) -> None:
    if (delivery := await delivery_in(event, converter)) is None or step_of(delivery.completion).step_no not in steps:
        return
    completion = delivery.completion
    step = steps[step_of(completion).step_no]
    if completion.undo:
        state = Compensation.FAILED if completion.failure else Compensation.DONE
        steps[step.no] = _change(step, compensation=state, message=completion.failure, pending=None, undo_ended=when)
    else:
        steps[step.no] = _finished(step, delivery.result, completion.failure, when)


async def delivery_in(event: HistoryEvent, converter: DataConverter) -> Delivery | None:
    """Return the final completion (``done`` or ``failed``) that this event accepted as an update, if any."""
    update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
    delivery = await decode(converter, update.args, Delivery) if update.name == COMPLETE else None
    return delivery if delivery and delivery.completion.status != "changed" else None


async def _close_undo(
    step: RecordedStep, undo: StepContext, event: HistoryEvent, converter: DataConverter, when: datetime
) -> RecordedStep:
    timeout = event.activity_task_timed_out_event_attributes.failure.timeout_failure_info.timeout_type
    if timeout == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START:
        # The calling process is gone, and another one gets the undo.
        return step
    if event.event_type != EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED:
        failed = event.activity_task_failed_event_attributes.failure
        message = truncated(await failure_message(converter, failed)) if failed.message else "timed out or cancelled"
        final = failed.application_failure_info.non_retryable
        compensation = Compensation.FAILED if final else Compensation.PENDING
        return _change(step, compensation=compensation, undo_ended=when, message=message)
    undone = await decode(converter, event.activity_task_completed_event_attributes.result, UndoOutput)
    if undone.pending is not None:
        return _change(step, pending=undone.pending.of_step(step.tool, undo, when, step.pending))
    effective = undone.effective or (step.check is not None and step.check.was_undone)
    compensation = Compensation.DONE if effective else Compensation.NOOP
    return _change(step, compensation=compensation, evidence=undone.evidence, undo_ended=when, pending=None)


async def failure_message(converter: DataConverter, failure: Failure) -> str:
    """A failure's message, decrypted if failures are encrypted."""
    decoded = Failure()
    decoded.CopyFrom(failure)
    error = await converter.decode_failure(decoded)
    return error.message if isinstance(error, FailureError) else str(error)


def _change(step: RecordedStep, **fields: object) -> RecordedStep:
    return step.model_copy(update=fields)


async def decode(converter: DataConverter, payloads: Payloads, hint: type[T]) -> T:
    """The first value of an event's input or result."""
    return (await converter.decode(payloads.payloads, [hint]))[0]
