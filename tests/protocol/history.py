"""Reads a Temporal history as a trace of the model."""

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import takewhile
from typing import Self

from pydantic import Field
from temporalio.api.enums.v1 import EventType, TimeoutType
from temporalio.api.history.v1 import HistoryEvent
from temporalio.converter import DataConverter

from countermand.saga.execution.handing_over import FIND_LATER_SEGMENTS, LaterSegments
from countermand.saga.execution.resets import steps_of_all_runs
from countermand.saga.execution.step_locks import LOCK
from countermand.saga.history.extract import completion_in, decode, recorded_steps, scheduled_event_id
from countermand.saga.history.release_0_6 import TYPES_OF_0_6, StoredHandover
from countermand.saga.history.temporal_queries import SAGA_STATE
from countermand.saga.ledger.handover import RevocationTrigger
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.locks.messages import LockResponse
from countermand.saga.model.activity_inputs import (
    CONFLICT,
    REFUSED,
    STEP_ID,
    CallFailure,
    ProbeOutput,
    StepInput,
    StepOutput,
    UndoInput,
    UndoOutput,
)
from countermand.saga.model.conflicts import NOT_UNDOABLE, Conflict
from countermand.saga.model.default_timeouts import APPEND
from countermand.saga.model.ids import SETTLE_TYPE
from countermand.saga.model.pending import step_of
from countermand.saga.model.reports import CauseKind, CompensationStatus, SagaState
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, EffectKind, FrozenModel, ProbeAnswer
from countermand.saga.policy.daily_limits import reserve_limit
from tests.protocol import executor
from tests.protocol.state import Call, Ledger, Run, RunState, Step, Tool, Undo
from tests.protocol.trace import NotAPath, Trace

_EARLIER = steps_of_all_runs.__name__
_PROBE = ".probe"
_DRIVEN = {"ApplicationSaga", "GraphTurn"}
"""In these sagas, any call can be stopped and undone by itself."""

_UNDOS: Mapping[CompensationStatus, Undo] = {
    CompensationStatus.NONE: "",
    CompensationStatus.PENDING: "failed",
    CompensationStatus.FAILED: "failed",
    CompensationStatus.NOOP: "done",
    CompensationStatus.DONE: "done",
}

_CALLS: Mapping[CallOutcome, Call] = {
    CallOutcome.DONE: "done",
    CallOutcome.REFUSED: "refused",
    CallOutcome.UNKNOWN: "unknown",
}

_STATES: Mapping[SagaState, RunState] = {
    SagaState.COMPENSATING: "compensating",
    SagaState.COMMITTED: "committed",
    SagaState.COMPENSATED: "compensated",
    SagaState.PARTLY_COMPENSATED: "compensated",
    SagaState.NEEDS_ATTENTION: "needs attention",
}


class Checked(FrozenModel):
    """Whether a history is a path of the model; if not, ``message`` says what is wrong with which event."""

    steps: int = Field(description="Calls with effects. A workflow without any is not a saga, or did nothing.")
    event: int | None = None
    message: str = ""


async def check_history(events: Iterable[HistoryEvent], converter: DataConverter, tools: Toolset) -> Checked:
    """Check one run of a saga's workflow, of its recovery or of its revocation.

    Args:
        events: The run's history. It may end early.
        converter: The workers' data converter, including the codec.
        tools: The workers' tools.

    Raises:
        ToolMissing: This process has not loaded the tool of a step.
    """
    events = list(events)
    if handover := await _handover_of(events, converter):
        if handover.why is None:
            # An operator decides about its steps, in any order.
            return Checked(steps=0)
        events = list(takewhile(_is_of_first_round, events))
    events = await _until_taken_over(events, converter)
    reader = await _Reader.of(events, converter, tools)
    for event in events:
        try:
            await reader.read(event)
        except NotAPath as error:
            return Checked(steps=len(reader.effects), event=event.event_id, message=str(error))
    return Checked(steps=len(reader.effects))


async def _handover_of(events: Sequence[HistoryEvent], converter: DataConverter) -> StoredHandover | None:
    started = events[0].workflow_execution_started_event_attributes
    is_segment = started.workflow_type.name in {SETTLE_TYPE, *TYPES_OF_0_6}
    return await decode(converter, started.input, StoredHandover) if is_segment else None


async def _until_taken_over(events: list[HistoryEvent], converter: DataConverter) -> list[HistoryEvent]:
    """A reset run that finds a later segment only repeats that segment's report."""
    types = {event.event_id: event.activity_task_scheduled_event_attributes.activity_type.name for event in events}
    for index, event in enumerate(events):
        completed = event.activity_task_completed_event_attributes
        is_answer = types.get(completed.scheduled_event_id) == FIND_LATER_SEGMENTS
        if is_answer and (await decode(converter, completed.result, LaterSegments)).report:
            return events[:index]
    return events


def _is_of_first_round(event: HistoryEvent) -> bool:
    """The first round ends with a seal, which is only a marker if the worker has no audit log."""
    is_seal = event.activity_task_scheduled_event_attributes.activity_type.name == APPEND
    details = event.marker_recorded_event_attributes.details
    return not is_seal and not any(b"unaudited" in one.data for each in details.values() for one in each.payloads)


class _Reader:
    """Feeds the events of a history to a trace; ``effects`` are the steps that have any."""

    def __init__(
        self,
        begun: Run,
        effects: Mapping[int, Tool],
        earlier: Ledger,
        unsent: Collection[int],
        converter: DataConverter,
    ) -> None:
        tools: list[Tool] = [effects.get(no, "fenced") for no in range(len(begun.steps))]
        self.effects = effects
        self._trace = Trace(begun, tools, unsent)
        self._earlier = earlier
        self._converter = converter
        self._activities: dict[int, tuple[str, int]] = {}
        self._pending_undos: set[int] = set()
        self._not_taken: set[tuple[str, int]] = set()
        self._independent: set[int] = set()
        self._blind: set[int] = set()
        self._by_values: set[int] = set()
        self._with_known_part: set[int] = set()
        self._continued: set[int] = set()
        self._retried_undos: set[int] = set()
        self._with_stray_attempt: set[int] = set()
        self._resent_for_undo: set[int] = set()
        self._check_failed = False
        self._only_undoes = any(step.call for step in begun.steps)

    @classmethod
    async def of(cls, events: Sequence[HistoryEvent], converter: DataConverter, tools: Toolset) -> Self:
        """The reader of a history, which knows its steps in advance."""
        started = events[0].workflow_execution_started_event_attributes
        undo = await _handover_of(events, converter)
        taken_over: Sequence[RecordedStep] = undo.steps if undo else ()
        earlier = await _steps_of_earlier_runs(events, converter)
        recorded = [*taken_over, *earlier, *await recorded_steps(events, converter)]
        optional, failed = started.workflow_type.name in _DRIVEN, await _answered_with_failure(events, converter)
        effects: dict[int, Tool] = {
            step.no - 1: "optional"
            if (optional or step.call.reference or step.no in failed) and tool.undo
            else _kind(tool)
            for step in recorded
            if (tool := tools.named(step.tool)).effect is not EffectKind.READ
            # An unused reservation is released outside the order of undos.
            and tool is not reserve_limit
        }
        size = max((step.no for step in recorded), default=0)
        begun = Run("open", _ledger(taken_over, effects, size))
        if undo and isinstance(undo.why, RevocationTrigger):
            begun = executor.revoke(begun, tuple(effects.get(no, "fenced") for no in range(size)))
        unsent = _undone_and_not_called(events) - {step.no - 1 for step in (*taken_over, *earlier)}
        reader = cls(begun, effects, _ledger(earlier, effects, size), unsent, converter)
        called = {step.no - 1: tools.named(step.tool) for step in recorded}
        reader._independent = {no for no, tool in called.items() if tool.independent_undo}
        reader._by_values = {no for no, tool in called.items() if not tool.undo_names_effect}
        reader._blind = {no for no, tool in called.items() if not tool.undoes_by_key and tool.probe is None}
        # After an answer, a probe by values can't rule an effect out.
        answered = {step.no - 1 for step in recorded if step.answer and step.result is None}
        reader._blind |= {no for no in answered if called[no].probes_by_values and not called[no].undoes_by_key}
        # The result of a call that is partly done identifies its effect.
        reader._blind -= {
            step.no - 1 for step in recorded if step.outcome is CallOutcome.UNKNOWN and step.result is not None
        }
        reader._with_known_part = {step.no - 1 for step in recorded if step.known_part is not None}
        reader._continued = _between_attempts(events)
        reader._retried_undos = await _retried_undos(events, converter)
        return reader

    async def read(self, event: HistoryEvent) -> None:
        """Read the next event. Raises ``NotAPath``."""
        task = event.activity_task_scheduled_event_attributes
        if (step := STEP_ID.match(task.activity_id)) and not step["undo"]:
            given = await decode(self._converter, task.input, StepInput)
            note = self._with_stray_attempt.add if given.repeated or given.if_lost else self._with_stray_attempt.discard
            note(given.call.step_no - 1)
            if given.call.for_undo:
                self._resent_for_undo.add(given.call.step_no - 1)
        if event.event_id in self._continued:
            self._continue_call(event)
        else:
            await self._read(event)

    def _continue_call(self, event: HistoryEvent) -> None:
        if (step := STEP_ID.match(event.activity_task_scheduled_event_attributes.activity_id)) and int(
            step["no"]
        ) - 1 in self.effects:
            self._activities[event.event_id] = ("call", int(step["no"]) - 1)

    async def _read(self, event: HistoryEvent) -> None:
        match event.event_type:
            case EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED:
                await self._schedule(event)
            case _ if scheduled_event_id(event):
                await self._close(event)
            case EventType.EVENT_TYPE_UPSERT_WORKFLOW_SEARCH_ATTRIBUTES:
                changed = event.upsert_workflow_search_attributes_event_attributes.search_attributes.indexed_fields
                if SAGA_STATE.name in changed:
                    state = _STATES.get(SagaState(json.loads(changed[SAGA_STATE.name].data)))
                    if state is not None and not (self._check_failed and state == "needs attention"):
                        self._trace.entered(state)
            case EventType.EVENT_TYPE_MARKER_RECORDED:
                await self._read_lock(event)
            case EventType.EVENT_TYPE_WORKFLOW_EXECUTION_UPDATE_ACCEPTED:
                await self._read_completion(event)
            case EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCEL_REQUESTED:
                self._trace.cancelled()
            case (
                EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED
                | EventType.EVENT_TYPE_WORKFLOW_EXECUTION_FAILED
                | EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCELED
                | EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CONTINUED_AS_NEW
            ):
                self._trace.closed()
            case _:
                pass

    async def _schedule(self, event: HistoryEvent) -> None:
        task = event.activity_task_scheduled_event_attributes
        if (step := STEP_ID.match(task.activity_id)) is not None:
            no = int(step["no"]) - 1
            if step["undo"] and self._undoes_part(no, await decode(self._converter, task.input, UndoInput)):
                # It belongs to the call, whose outcome stays unknown.
                return
            if step["check"]:
                # A second check has no place in the order of undos.
                self._activities[event.event_id] = ("check", no)
            elif no in self.effects:
                self._activities[event.event_id] = request = ("undo" if step["undo"] else "call", no)
                if request not in self._not_taken:
                    (self._trace.undoes if step["undo"] else self._trace.called)(no)
                self._not_taken.discard(request)
        elif task.activity_type.name == _EARLIER:
            self._trace.read_earlier(self._earlier)
        elif task.activity_type.name.endswith(_PROBE):
            given = await decode(self._converter, task.input, StepInput)
            self._activities[event.event_id] = ("probe", given.call.step_no - 1)

    def _undoes_part(self, no: int, undo: UndoInput) -> bool:
        """Whether an undo removes only the part of an effect that the call has named, or that precedes a resend."""
        has_result = undo.result is not None or bool(undo.left_out and undo.left_out.result)
        return (has_result and no in self._with_known_part) or undo.before_resend

    async def _close(self, event: HistoryEvent) -> None:
        what, no = self._activities.get(scheduled_event_id(event), ("", 0))
        done = event.activity_task_completed_event_attributes
        failure = event.activity_task_failed_event_attributes.failure
        success = event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED
        timeout = event.activity_task_timed_out_event_attributes.failure.timeout_failure_info.timeout_type
        match what:
            case "call" if success:
                self._answered(no, _outcome_of(await decode(self._converter, done.result, StepOutput)))
            case "call":
                is_refused = failure.application_failure_info.type == REFUSED
                was_not_taken = timeout == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START
                cancel = event.activity_task_canceled_event_attributes
                was_withdrawn = bool(cancel.scheduled_event_id) and not cancel.started_event_id
                self._answered(no, "refused" if is_refused or was_not_taken or was_withdrawn else "unknown")
            case "undo" | "check" if timeout == TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START:
                # The calling process is gone, and another one gets the undo.
                self._not_taken.add((what, no))
            case "undo" | "check" if event.event_id in self._retried_undos:
                # The model has one undo for all attempts.
                self._not_taken.add((what, no))
            case "check":
                self._check_failed |= not success
            case "undo":
                await self._close_undo(no, event, success=success)
            # A step may be stopped after the probe for its baseline, and so have no call.
            case "probe" if success and no in self.effects:
                answer = (await decode(self._converter, done.result, ProbeOutput)).answer
                if answer is not ProbeAnswer.UNKNOWN:
                    self._trace.probed(no, landed=answer is ProbeAnswer.LANDED)
            case _:
                pass

    def _answered(self, no: int, outcome: Call) -> None:
        """The last attempt at a call has ended. Its refusal says nothing of an earlier one that got no answer."""
        if no in self._resent_for_undo:
            # The step has failed already, and the answer only tells its undo what to remove.
            outcome = "unknown"
        self._trace.answered(no, "unknown" if outcome == "refused" and no in self._with_stray_attempt else outcome)

    async def _close_undo(self, no: int, event: HistoryEvent, *, success: bool) -> None:
        result = event.activity_task_completed_event_attributes.result
        output = await decode(self._converter, result, UndoOutput) if success else None
        if output and output.evidence == "doubtful" and no in self._by_values:
            self._trace.undo_unconfirmed(no, independent=self._independent, blind=self._blind)
            return
        if output.pending if output else no in self._pending_undos:
            self._pending_undos.add(no)
            self._trace.undo_pending(no, independent=self._independent, blind=self._blind)
            return
        # An objection holds up the other undos, also if its own undo is independent.
        independent = self._independent - {no} if await self._is_objection(event) else self._independent
        self._trace.undone(no, success=success, independent=independent, blind=self._blind)

    async def _is_objection(self, event: HistoryEvent) -> bool:
        failure = event.activity_task_failed_event_attributes.failure.application_failure_info
        return failure.type == CONFLICT and await decode(self._converter, failure.details, Conflict) == NOT_UNDOABLE

    async def _read_completion(self, event: HistoryEvent) -> None:
        if delivery := await completion_in(event, self._converter):
            no, success = step_of(delivery.completion).step_no - 1, not delivery.completion.failure
            if delivery.completion.undo:
                self._trace.undoes(no)
                self._trace.undone(no, success=success)
            else:
                self._trace.probed(no, landed=success)

    async def _read_lock(self, event: HistoryEvent) -> None:
        """An undo that does not get its locks has failed. Locks are requested by a local activity."""
        marker = event.marker_recorded_event_attributes
        if not self._only_undoes or marker.marker_name != "core_local_activity":
            return
        # Written by the SDK's core, which uses no codec.
        activity_id: str = json.loads(marker.details["data"].payloads[0].data)["activity_id"]
        if not activity_id.startswith(LOCK):
            return
        answer = (
            await decode(self._converter, marker.details["result"], LockResponse)
            if "result" in marker.details
            else None
        )
        if answer is None or answer.state != "granted":
            no = int(activity_id.removeprefix(LOCK)) - 1
            self._trace.undoes(no)
            self._trace.undone(no, success=False, independent=self._independent, blind=self._blind)


async def _answered_with_failure(events: Iterable[HistoryEvent], converter: DataConverter) -> set[int]:
    """The numbers of the steps whose last answer is a refusal that may have left an effect, which is undone at once."""
    calls: dict[int, int] = {}
    failures: dict[int, CallFailure | None] = {}
    for event in events:
        done = event.activity_task_completed_event_attributes
        if (step := STEP_ID.match(event.activity_task_scheduled_event_attributes.activity_id)) and not step["undo"]:
            calls[event.event_id], failures[int(step["no"])] = int(step["no"]), None
        elif done.scheduled_event_id in calls:
            failures[calls[done.scheduled_event_id]] = (await decode(converter, done.result, StepOutput)).failure
    return {no for no, failure in failures.items() if failure and failure.kind is CauseKind.REFUSED}


def _outcome_of(output: StepOutput) -> Call:
    if output.failure is not None:
        return _CALLS[output.failure.outcome]
    return "unknown" if output.pending else "done"


def _between_attempts(events: Sequence[HistoryEvent]) -> set[int]:
    """The ids of the events by which one attempt at a call ends and the next begins. The model has one call."""
    calls: dict[int, str] = {}
    last_ends: dict[str, int] = {}
    found: set[int] = set()
    for event in events:
        activity_id = event.activity_task_scheduled_event_attributes.activity_id
        if scheduled_event_id(event) in calls:
            last_ends[calls[scheduled_event_id(event)]] = event.event_id
        elif (step := STEP_ID.match(activity_id)) and not step["undo"]:
            calls[event.event_id] = activity_id
            if activity_id in last_ends:
                found |= {last_ends.pop(activity_id), event.event_id}
    return found


async def _retried_undos(events: Sequence[HistoryEvent], converter: DataConverter) -> set[int]:
    """The ids of the events by which an attempt at an undo fails, if the workflow makes another."""
    undos: dict[int, str] = {}
    failures: dict[str, int] = {}
    found: set[int] = set()
    for event in events:
        task = event.activity_task_scheduled_event_attributes
        has_failed = event.event_type != EventType.EVENT_TYPE_ACTIVITY_TASK_COMPLETED
        if scheduled_event_id(event) in undos and has_failed:
            failures[undos[scheduled_event_id(event)]] = event.event_id
        elif (step := STEP_ID.match(task.activity_id)) and step["undo"]:
            undos[event.event_id] = task.activity_id
            failure = failures.pop(task.activity_id, None)
            if failure and (await decode(converter, task.input, UndoInput)).call.attempt > 1:
                found.add(failure)
    return found


def _undone_and_not_called(events: Iterable[HistoryEvent]) -> set[int]:
    """The steps whose undo has an event and whose call has none."""
    called: set[int] = set()
    undone: set[int] = set()
    for event in events:
        if (step := STEP_ID.match(event.activity_task_scheduled_event_attributes.activity_id)) is not None:
            (undone if step["undo"] else called).add(int(step["no"]) - 1)
    return undone - called


async def _steps_of_earlier_runs(events: Iterable[HistoryEvent], converter: DataConverter) -> Sequence[RecordedStep]:
    """What the workflow last read of its earlier runs; empty if it read nothing."""
    reads = {
        event.event_id
        for event in events
        if event.activity_task_scheduled_event_attributes.activity_type.name == _EARLIER
    }
    results = [
        event.activity_task_completed_event_attributes.result
        for event in events
        if event.activity_task_completed_event_attributes.scheduled_event_id in reads
    ]
    return await decode(converter, results[-1], tuple[RecordedStep, ...]) if results else ()


def _ledger(steps: Iterable[RecordedStep], effects: Mapping[int, Tool], size: int) -> Ledger:
    known = {step.no - 1: Step(_CALLS[step.outcome], _UNDOS[_undo_of(step)]) for step in steps}
    return tuple(known.get(no, Step()) if no in effects else Step() for no in range(size))


def _undo_of(step: RecordedStep) -> CompensationStatus:
    """How a step's undo has ended, apart from a check that is under way."""
    if step.check is None:
        return step.compensation
    return CompensationStatus.DONE if step.check.was_undone else CompensationStatus.NOOP


def _kind(tool: ToolSpec) -> Tool:
    if tool.effect is EffectKind.IRREVERSIBLE:
        return "irreversible"
    if not tool.fails_saga:
        return "optional"
    return "fenced" if tool.fenced else "unfenced"
