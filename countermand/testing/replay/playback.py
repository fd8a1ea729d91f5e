"""Play back the recorded responses of the model, and the recorded failures of tools, in a new run."""

import asyncio
import json
from collections import defaultdict
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any as ThinkRequest

from pydantic import JsonValue
from temporalio import activity
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.exceptions import ApplicationError, ApplicationErrorCategory
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor
from typing_extensions import override

from countermand.agents.models.normalize import Thought

THINK = "think"
from countermand.saga.execution.activities import heartbeats
from countermand.saga.history.steps import decode, failure_message, recorded_steps, scheduled_event_id
from countermand.saga.model.activity_inputs import REFUSED, StepInput, UndoInput
from countermand.saga.model.idempotency_keys import without_execution
from countermand.saga.model.reports import Compensation
from countermand.saga.model.types import Frozen
from countermand.testing.replay.differences import differences

_LANDED = b'"answer":"landed"'


class ActivityEnd(Frozen):
    """How a recorded activity ended. ``failure`` is its type and message, None if the activity completed."""

    failure: tuple[str, str] | None = None
    cancelled: bool = False


@dataclass
class Recording:
    """What a history records about the outside world.

    Attributes:
        thoughts: The model's requests and responses, by ``_request_key``.
        calls: How each tool activity ended, by activity type and idempotency key.
        landed: Idempotency keys of calls that took effect.
        cancel_in: The tool activity during which the workflow was cancelled.
        reason: The reason given for that cancel.
    """

    thoughts: dict[str, tuple[ThinkRequest, Thought]] = field(default_factory=dict)
    calls: defaultdict[tuple[str, str], list[ActivityEnd]] = field(default_factory=lambda: defaultdict(list))
    landed: set[str] = field(default_factory=set)
    cancel_in: tuple[str, str] | None = None
    reason: str = ""


async def read_recording(history: WorkflowHistory) -> Recording:
    """Read the recording from a history."""
    scheduled: dict[int, HistoryEvent] = {}
    recording = Recording()
    for step in await recorded_steps(history.events, pydantic_data_converter):
        if step.compensation is Compensation.DONE:
            recording.landed.add(without_execution(step.call.step_key))
    last: tuple[str, str] | None = None
    for event in history.events:
        if event.event_type == EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED:
            scheduled[event.event_id] = event
            last = await _tool_call(event) or last
        elif event.event_type == EventType.EVENT_TYPE_WORKFLOW_EXECUTION_CANCEL_REQUESTED:
            recording.cancel_in = recording.cancel_in or last
            recording.reason = event.workflow_execution_cancel_requested_event_attributes.cause
        elif (start := scheduled.get(scheduled_event_id(event))) is not None:
            await _add(recording, start, event)
    return recording


async def _add(recording: Recording, start: HistoryEvent, end: HistoryEvent) -> None:
    task = start.activity_task_scheduled_event_attributes
    done = end.activity_task_completed_event_attributes.result.payloads
    call = await _tool_call(start)
    if call is None and task.activity_type.name == THINK and done:
        request = await decode(pydantic_data_converter, task.input, ThinkRequest)
        thought = await decode(pydantic_data_converter, end.activity_task_completed_event_attributes.result, Thought)
        recording.thoughts[_request_key(request)] = (request, thought)
    elif call is not None:
        if done and _LANDED in done[0].data:
            recording.landed.add(call[1])
        recording.calls[call].append(await _end_of(end))


async def _end_of(end: HistoryEvent) -> ActivityEnd:
    match end.event_type:
        case EventType.EVENT_TYPE_ACTIVITY_TASK_FAILED:
            failure = end.activity_task_failed_event_attributes.failure
            kind = failure.application_failure_info.type or "Failure"
            return ActivityEnd(failure=(kind, await failure_message(pydantic_data_converter, failure)))
        case EventType.EVENT_TYPE_ACTIVITY_TASK_TIMED_OUT:
            return ActivityEnd(failure=("TimedOut", "timed out, as in the recorded run"))
        case EventType.EVENT_TYPE_ACTIVITY_TASK_CANCELED:
            return ActivityEnd(cancelled=True)
        case _:
            return ActivityEnd()


class Playback(Interceptor):
    """Makes activities end as recorded: failed calls fail again, and successful calls run against the new providers."""

    def __init__(self, recording: Recording) -> None:
        self._recording = recording

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _PlaybackInbound(next, self._recording)


class _PlaybackInbound(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, recording: Recording) -> None:
        super().__init__(inner)
        self._recording = recording

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        given: object = input.args[0] if input.args else None
        if isinstance(given, ThinkRequest):
            return _thought(self._recording, given)
        if not isinstance(given, StepInput | UndoInput):
            return await super().execute_activity(input)
        call = (activity.info().activity_type, without_execution(given.call.key))
        known = self._recording.calls[call]
        end = known.pop(0) if len(known) > 1 else known[0] if known else None
        if call == self._recording.cancel_in:
            self._recording.cancel_in = None
            saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
            await saga.cancel(reason=self._recording.reason)
        if end is None or not (end.failure or end.cancelled):
            return await super().execute_activity(input)
        if without_execution(given.call.key) in self._recording.landed:
            await super().execute_activity(input)
        if end.failure is not None and end.failure[0] != REFUSED and isinstance(given, UndoInput):
            # The undo stays pending, as recorded, and is not retried during this run.
            raise ApplicationError(end.failure[1], type=end.failure[0], next_retry_delay=timedelta(days=1))
        if end.failure is not None:
            raise _failure(*end.failure)
        async with heartbeats():
            # Wait for the cancel, which arrives with a heartbeat.
            return await asyncio.Event().wait()


def _failure(kind: str, message: str) -> ApplicationError:
    return ApplicationError(message, type=kind, non_retryable=True, category=ApplicationErrorCategory.BENIGN)


def _thought(recording: Recording, request: ThinkRequest) -> Thought:
    """The recorded response to the same request, with the ids and times of this run."""
    recorded = recording.thoughts.get(_request_key(request))
    if recorded is None:
        last = request.delta[-1].text[:200] if request.delta else ""
        raise _failure(
            "NotRecorded",
            f"no recorded response for this request of agent {request.agent}; its last message: {last!r}",
        )
    then, thought = recorded
    renamed = {
        was: now
        for old, new in zip(then.delta, request.delta, strict=True)
        for _, was, now in differences(_json(old.text), _json(new.text))
        if isinstance(was, str) and isinstance(now, str)
    }
    text = thought.model_dump_json()
    for was, now in renamed.items():
        text = text.replace(json.dumps(was)[1:-1], json.dumps(now)[1:-1])
    return Thought.model_validate_json(text)


def _request_key(request: ThinkRequest) -> str:
    """Identify a request by its agent and messages: the user's text counts, generated ids don't."""
    read = [
        (message.type, message.name, getattr(message, "status", None), message.text if message.type == "human" else "")
        for message in request.delta
    ]
    return json.dumps([request.agent, read])


def _json(text: str) -> JsonValue:
    try:
        return json.loads(text)
    except ValueError:
        return text


async def _tool_call(event: HistoryEvent) -> tuple[str, str] | None:
    """The activity type and idempotency key of a tool's call, undo or probe; None for other activities."""
    task = event.activity_task_scheduled_event_attributes
    given: list[JsonValue] = await pydantic_data_converter.decode(task.input.payloads)
    call = given[0].get("call") if given and isinstance(given[0], dict) else None
    key = call.get("key") if isinstance(call, dict) else None
    return (task.activity_type.name, without_execution(key)) if isinstance(key, str) else None
