"""Run a recorded saga again, offline: the current code, with the model's recorded responses."""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import zip_longest
from pathlib import Path
from typing import Any

from pydantic import JsonValue
from temporalio import activity
from temporalio.api.enums.v1 import EventType
from temporalio.api.history.v1 import HistoryEvent
from temporalio.client import WorkflowFailureError, WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.exceptions import ApplicationError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor, Worker
from typing_extensions import override

from countermand.agents.models.cassette import Replacements
from countermand.agents.turn.team_turn import RUN_CALLS, Calls, Results
from countermand.agents.turn.workflow import RUN_GRAPH, RunInput, RunOutput
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.driven.messages import EndRequest
from countermand.saga.execution.activities import heartbeats
from countermand.saga.history.steps import RecordedStep, decode, failure_message, recorded_steps, scheduled_event_id
from countermand.saga.model.activity_inputs import REFUSED, StepInput, UndoInput
from countermand.saga.model.ids import without_execution
from countermand.saga.model.reports import CauseKind, Compensation, SagaReport
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.testing.playing import failure
from countermand.testing.replay.bundle import BundleInvalid, load
from countermand.testing.replay.check import differences
from countermand.testing.servers import temporal_local
from countermand.tools.builtin.toolset import BUILTIN

_CLOSED_BY_SERVER = ("workflowExecutionTerminatedEventAttributes", "workflowExecutionTimedOutEventAttributes")

_LANDED = b'"answer":"landed"'
_RESULTS: Any = Results | None


class RerunResult(Frozen):
    """The result of ``rerun``.

    Attributes:
        saga: The report of the new run.
        differences: One line for each difference from the recorded steps.
    """

    saga: SagaReport
    differences: tuple[str, ...]


async def rerun(
    path: Path,
    tools: Toolset,
    *,
    may_act: Collection[str],
    workflows: Sequence[type] = (),
) -> RerunResult:
    """Run a bundle's saga again on separate servers, and compare its steps with the recorded ones.

    Uses Temporal's dev server, since the time-skipping one loses a workflow whose activity ends while it is being
    cancelled (https://github.com/temporalio/sdk-java/issues/2391).

    Args:
        path: A bundle from ``countermand replay record``.
        tools: The workers' tools.
        may_act: The tools that may have their effects again, because they are connected to a test system.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.

    Raises:
        CountermandError: The file is not a bundle, its workflow was terminated, or it calls a tool that may not act.
        ToolMissing: The saga calls a tool that is not loaded.
    """
    bundle = load(path)
    first = bundle.runs[0]
    events = first.history["events"]
    last = events[-1] if isinstance(events, list) else None
    if isinstance(last, dict) and any(name in last for name in _CLOSED_BY_SERVER):
        raise BundleInvalid(
            f"saga {bundle.saga_id} was terminated or timed out, so it can't run again: use 'countermand replay check'"
        )
    history = first.as_history()
    recorded = await first.steps(tools)
    guard = _ActingGuard(tools, may_act)
    for step in recorded:
        guard.check(step.no, step.tool)
    given = history.events[0].workflow_execution_started_event_attributes.input.payloads
    args: list[JsonValue] = await pydantic_data_converter.decode(given)
    queue, others = _queues(history)
    async with temporal_local(CountermandPlugin(tools)) as client:
        playback = Playback(await read_recording(history))
        async with AsyncExitStack() as stack:
            for name in (queue, *others):
                worker = Worker(client, task_queue=name, workflows=workflows, interceptors=[playback, guard])
                await stack.enter_async_context(worker)
            saga = await client.start_workflow(first.workflow_type, args=args, id=bundle.saga_id, task_queue=queue)
            with suppress(WorkflowFailureError):
                # A workflow may fail after its rollback; the report is available either way.
                await saga.result()
            if guard.refusal is not None:
                raise guard.refusal
            report: SagaReport = await saga.query("countermand.status", result_type=SagaReport)
        current = await recorded_steps((await saga.fetch_history()).events, pydantic_data_converter)
    return RerunResult(saga=report, differences=tuple(_compare(recorded, current)))


class _ActingGuard(Interceptor):
    """Stops the calls and undos that would act on a real system.

    It checks each activity, because a bundle's workflow and input can lead to other steps than its history shows.
    """

    def __init__(self, tools: Toolset, may_act: Collection[str]) -> None:
        self._forbidden = {name for name, tool in tools.items() if tool.effect is not Effect.READ} - {
            *may_act,
            *BUILTIN,
        }
        self.refusal: BundleInvalid | None = None

    def check(self, step_no: int, tool: str) -> None:
        """Raise ``BundleInvalid`` if the tool may not act."""
        if tool in self._forbidden:
            self.refusal = BundleInvalid(
                f"step {step_no} calls the custom tool {tool}, which would act again on the system it is "
                "configured for: configure a test system, and pass --own-tools"
            )
            raise self.refusal

    @override
    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _GuardedActivity(next, self)


class _GuardedActivity(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, guard: _ActingGuard) -> None:
        super().__init__(inner)
        self._guard = guard

    @override
    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        given: object = input.args[0] if input.args else None
        if isinstance(given, StepInput | UndoInput):
            tool = given.tool if isinstance(given, UndoInput) else activity.info().activity_type
            try:
                self._guard.check(given.call.step_no, tool)
            except BundleInvalid as refusal:
                raise ApplicationError(str(refusal), type=REFUSED, non_retryable=True) from None
        return await super().execute_activity(input)


def _queues(history: WorkflowHistory) -> tuple[str, set[str]]:
    """The workflow's task queue, and those used only by its activities."""
    own = history.events[0].workflow_execution_started_event_attributes.task_queue.name
    scheduled = [event for event in history.events if event.HasField("activity_task_scheduled_event_attributes")]
    named = {task.activity_task_scheduled_event_attributes.task_queue.name for task in scheduled}
    return own, named - {own}


def _compare(recorded: list[RecordedStep], current: list[RecordedStep]) -> list[str]:
    """Return one line for each difference between the steps. Newly generated ids count as equal to recorded ones."""
    replacements = Replacements()
    changes: list[str] = []
    for old, new in zip_longest(recorded, current):
        if old is None or new is None:
            step = old or new
            what = "was not recorded" if old is None else "is missing"
            changes += [f"step {step.no} ({step.tool}) {what}"] if step else []
            continue
        changes += [
            f"step {old.no} ({old.tool}): {field} was {was}, is {is_now}"
            for field, was, is_now in differences(_comparable(old), _comparable(new))
            if not replacements.is_same(was, is_now)
        ]
        replacements.learn(old.result, new.result, old.tool)
    return changes


def _comparable(step: RecordedStep) -> JsonObject:
    return step.model_dump(mode="json", include={"tool", "args", "outcome", "compensation", "undo_no"})


# Play back the recorded responses of the model, and the recorded failures of tools, in a new run.


class ActivityEnd(Frozen):
    """How a recorded activity ended. ``failure`` is its type and message, None if the activity completed."""

    failure: tuple[str, str] | None = None
    cancelled: bool = False


@dataclass
class Recording:
    """What a history records about the outside world.

    Attributes:
        asked: The calls of each message of a team's model, by the message's number.
        results: Their results; None if the saga was rolled back instead.
        output: How the team ended its turn.
        calls: How each tool activity ended, by activity type and idempotency key.
        landed: Idempotency keys of calls that took effect.
        cancel_in: The tool activity during which the workflow was cancelled.
        reason: The reason given for that cancel.
    """

    asked: dict[int, Calls] = field(default_factory=dict)
    results: dict[int, Results | None] = field(default_factory=dict)
    output: RunOutput | None = None
    calls: defaultdict[tuple[str, str], list[ActivityEnd]] = field(default_factory=lambda: defaultdict(list))
    landed: set[str] = field(default_factory=set)
    cancel_in: tuple[str, str] | None = None
    reason: str = ""


async def read_recording(history: WorkflowHistory) -> Recording:
    """Read the recording from a history."""
    scheduled: dict[int, HistoryEvent] = {}
    recording = await _read_team(history)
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


async def _read_team(history: WorkflowHistory) -> Recording:
    """Read a team's calls, results and output in the saga's first turn. Later turns are not replayed."""
    recording, runs, updates = Recording(), set[int](), dict[int, int]()
    for event in history.events:
        sent = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        answered = event.workflow_execution_update_completed_event_attributes
        ran = event.activity_task_completed_event_attributes
        if event.activity_task_scheduled_event_attributes.activity_type.name == RUN_GRAPH:
            runs.add(event.event_id)
        elif sent.name == RUN_CALLS:
            calls = await decode(pydantic_data_converter, sent.args, Calls)
            recording.asked.setdefault(calls.no, calls)
            updates[event.event_id] = calls.no
        elif answered.accepted_event_id in updates:
            for results in await pydantic_data_converter.decode(answered.outcome.success.payloads, [_RESULTS]):
                recording.results.setdefault(updates[answered.accepted_event_id], results)
        elif ran.scheduled_event_id in runs:
            output = await decode(pydantic_data_converter, ran.result, RunOutput)
            if output.waits is None:
                recording.output = output
                break
    return recording


async def _add(recording: Recording, start: HistoryEvent, end: HistoryEvent) -> None:
    done = end.activity_task_completed_event_attributes.result.payloads
    if (call := await _tool_call(start)) is not None:
        if done and _LANDED in done[0].data:
            recording.landed.add(call[1])
        recording.calls[call].append(await _end_of(end))


async def _end_of(end: HistoryEvent) -> ActivityEnd:
    match end.event_type:
        case EventType.EVENT_TYPE_ACTIVITY_TASK_FAILED:
            error = end.activity_task_failed_event_attributes.failure
            kind = error.application_failure_info.type or "Failure"
            return ActivityEnd(failure=(kind, await failure_message(pydantic_data_converter, error)))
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
        if isinstance(given, RunInput):
            async with heartbeats():
                return await _play_team(self._recording, given)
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
            raise failure(end.failure[1], end.failure[0])
        async with heartbeats():
            # Wait for the cancel, which arrives with a heartbeat.
            return await asyncio.Event().wait()


async def _play_team(recording: Recording, run: RunInput) -> RunOutput:
    """Send a team's recorded calls in place of its run, with the ids and times that the tools return now."""
    saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
    agent, last, replacements = run.turn.team.entry.name, run.turn.text, Replacements()
    for no, asked in recording.asked.items():
        calls = tuple(call | {"args": replacements.apply(call["args"])} for call in asked.calls)
        sent = asked.model_copy(update={"calls": calls, "client": run.client})
        now: Results | None = await saga.execute_update(RUN_CALLS, sent, result_type=_RESULTS)
        if now is None:
            return RunOutput()
        agent, last, then = now.agent, now.messages[-1].text, recording.results.get(no)
        if then is None or _outcomes(then) != _outcomes(now):
            break
        for old, new in zip(then.messages, now.messages, strict=True):
            replacements.learn(old.text, new.text, old.name or "")
    else:
        if recording.output is not None:
            return recording.output
    why = f"no recorded response for this request of agent {agent}; its last message: {last[:200]!r}"
    return RunOutput(end=EndRequest(commit=False, reason=why, kind=CauseKind.MODEL))


def _outcomes(results: Results) -> object:
    """Return the next agent and each result's tool and status, to compare two runs regardless of generated ids."""
    return results.agent, [(message.name, getattr(message, "status", None)) for message in results.messages]


async def _tool_call(event: HistoryEvent) -> tuple[str, str] | None:
    """The activity type and idempotency key of a tool's call, undo or probe; None for other activities."""
    task = event.activity_task_scheduled_event_attributes
    given: list[JsonValue] = await pydantic_data_converter.decode(task.input.payloads)
    call = given[0].get("call") if given and isinstance(given[0], dict) else None
    key = call.get("key") if isinstance(call, dict) else None
    return (task.activity_type.name, without_execution(key)) if isinstance(key, str) else None
