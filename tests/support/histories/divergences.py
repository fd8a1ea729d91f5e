"""Finds where the current workflow code issues other commands than a history has, in type, arguments or order.

Temporal's ``Replayer`` compares only types and ids, so it would accept a refund of another amount. Here the history is
replayed with an interceptor that captures each command with its arguments, and the two lists are compared.
"""

from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any, Literal, NoReturn, override

from pydantic import Field, JsonValue
from temporalio import workflow
from temporalio.api.common.v1 import Payloads
from temporalio.api.enums.v1 import EventType
from temporalio.client import WorkflowHistory
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.worker import (
    ContinueAsNewInput,
    ExecuteWorkflowInput,
    Interceptor,
    Replayer,
    StartActivityInput,
    StartChildWorkflowInput,
    StartLocalActivityInput,
    WorkflowInboundInterceptor,
    WorkflowInterceptorClassInput,
    WorkflowOutboundInterceptor,
)

from countermand.saga.history.release_0_6 import TYPES_OF_0_6
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel
from countermand.telemetry.runtimes import silent_runtime
from tests.support.histories.files import Run, SagaHistories
from tests.support.plans import PlansPlugin

Kind = Literal["activity", "child workflow", "result"]


# The commands of a workflow with their arguments: as recorded in a history, and as the current code issues them.


class Command(FrozenModel):
    """One command. ``args`` holds its arguments as JSON values; ``event`` is its event id in the history."""

    kind: Kind
    id: str
    type: str
    args: JsonValue
    event: int | None = None

    @property
    def identity(self) -> tuple[Kind, str, str]:
        """What identifies a command within a history."""
        return self.kind, self.id, self.type

    @override
    def __str__(self) -> str:
        return f"{self.kind} {self.id} ({self.type})" if self.id else f"the workflow's {self.kind}"


async def recorded_commands(history: WorkflowHistory) -> list[Command]:
    """The commands in a history, in order."""
    commands: list[Command] = []

    async def add(kind: Kind, event: int, payloads: Payloads, id_: str = "", type_: str = "") -> None:
        args: list[JsonValue] = await pydantic_data_converter.decode(payloads.payloads)
        commands.append(Command(kind=kind, id=id_, type=type_, args=args, event=event))

    for event in history.events:
        match event.event_type:
            case EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED:
                task = event.activity_task_scheduled_event_attributes
                await add("activity", event.event_id, task.input, task.activity_id, task.activity_type.name)
            case EventType.EVENT_TYPE_START_CHILD_WORKFLOW_EXECUTION_INITIATED:
                child = event.start_child_workflow_execution_initiated_event_attributes
                await add("child workflow", event.event_id, child.input, child.workflow_id, child.workflow_type.name)
            case EventType.EVENT_TYPE_WORKFLOW_EXECUTION_COMPLETED:
                done = event.workflow_execution_completed_event_attributes
                await add("result", event.event_id, done.result)
            case _:
                pass
    return commands


async def current_commands(
    history: WorkflowHistory, tools: Toolset, workflows: Sequence[type] = ()
) -> tuple[list[Command], Exception | None]:
    """The commands that the current code issues when it replays a history, and Temporal's replay error, if any.

    Args:
        history: What to replay; no activity runs.
        tools: The workers' tools.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.
    """
    capture = _Capture()
    replayer = Replayer(
        workflows=workflows,
        plugins=[PlansPlugin(tools)],
        interceptors=[capture],
        runtime=silent_runtime(),
    )
    replayed = await replayer.replay_workflow(history, raise_on_replay_failure=False)
    return capture.commands, replayed.replay_failure


class _Capture(Interceptor):
    """Captures the commands of the replayed workflow."""

    def __init__(self) -> None:
        self.commands: list[Command] = []

    @override
    def workflow_interceptor_class(self, input: WorkflowInterceptorClassInput) -> type[WorkflowInboundInterceptor]:
        # Temporal creates the interceptor from a class, so the classes get this object's list through a closure.
        commands = self.commands
        # The SDK numbers activities that have no id, and counts local ones too.
        numbers = count(1)

        class Outbound(WorkflowOutboundInterceptor):
            @override
            def start_activity(self, input: StartActivityInput) -> workflow.ActivityHandle[Any]:
                number = next(numbers)
                _record(commands, "activity", input.args, input.activity_id or str(number), input.activity)
                return self.next.start_activity(input)

            @override
            def start_local_activity(self, input: StartLocalActivityInput) -> workflow.ActivityHandle[Any]:
                next(numbers)
                return self.next.start_local_activity(input)

            @override
            async def start_child_workflow(
                self, input: StartChildWorkflowInput
            ) -> workflow.ChildWorkflowHandle[Any, Any]:
                _record(commands, "child workflow", input.args, input.id, input.workflow)
                return await self.next.start_child_workflow(input)

            @override
            def continue_as_new(self, input: ContinueAsNewInput) -> NoReturn:
                _record(commands, "result", input.args)
                self.next.continue_as_new(input)

        class Inbound(WorkflowInboundInterceptor):
            @override
            def init(self, outbound: WorkflowOutboundInterceptor) -> None:
                self.next.init(Outbound(outbound))

            @override
            async def execute_workflow(self, input: ExecuteWorkflowInput) -> object:
                result = await self.next.execute_workflow(input)
                _record(commands, "result", [result])
                return result

        return Inbound


def _record(commands: list[Command], kind: Kind, args: Sequence[Any], id_: str = "", type_: str = "") -> None:
    """Append a command, with its arguments as the plain JSON values that a history would have."""
    converter = pydantic_data_converter.payload_converter
    encoded: list[JsonValue] = converter.from_payloads(converter.to_payloads(args))
    commands.append(Command(kind=kind, id=id_, type=type_, args=encoded))


class Divergence(FrozenModel):
    """The first command that differs. ``event`` is its event id in the history; ``field`` a path in its arguments."""

    workflow_id: str
    workflow_type: str
    event: int | None
    command: str
    field: str | None = None
    message: str = Field(description="One line that names the command, the field and both values.")


async def find_divergences(
    histories: SagaHistories, tools: Toolset, workflows: Sequence[type] = ()
) -> list[Divergence]:
    """Replay every run of a saga; returns the first difference of each run that no longer matches.

    Args:
        histories: The saga's histories.
        tools: The workers' tools.
        workflows: Custom workflows, in addition to those of ``CountermandPlugin``.

    Raises:
        ToolMissing: The saga calls a tool that is not loaded.
    """
    for run in histories.runs:
        # Only for its error: a missing tool would otherwise be reported as a divergence.
        await run.steps(tools)
    # No worker runs the workflows in which 0.6 has continued a saga. The frozen databases test that they are read.
    # Its check before a revocation has only read, and has ended with its caller.
    runs = [run for run in histories.runs if run.workflow_type not in {*TYPES_OF_0_6, "RevocationCheck"}]
    divergences = [await _first_divergence(run, tools, workflows) for run in runs]
    return [divergence for divergence in divergences if divergence is not None]


async def _first_divergence(run: Run, tools: Toolset, workflows: Sequence[type]) -> Divergence | None:
    """Replay one run, and return where the current code first departs from its history; None if it never does."""
    history = run.as_history()
    recorded = await recorded_commands(history)
    current, replay_error = await current_commands(history, tools, workflows)

    for number, (old, new) in enumerate(zip(recorded, current, strict=False), start=1):
        if old.identity != new.identity:
            return _divergence(run, old, _describe_replacement(new, later=recorded[number:]))
        if difference := next(_differences(old.args, new.args), None):
            field, was, is_now = difference
            return _divergence(run, old, f"{field} is {was} in the history, {is_now} in the code", field)

    if len(current) < len(recorded):
        return _divergence(run, recorded[len(current)], "the code no longer issues it")
    # In a run that is still open, the code may rightly be ahead of the history.
    has_completed = bool(recorded) and recorded[-1].kind == "result"
    if has_completed and len(current) > len(recorded):
        return _divergence(run, current[len(recorded)], "the code issues it, but the history does not contain it")
    if replay_error is not None:
        # The captured commands agree, but Temporal has found another problem, such as a missing timer.
        message = f"{run.workflow_type} {run.workflow_id}: {' '.join(str(replay_error).split())}"
        return Divergence(
            workflow_id=run.workflow_id, workflow_type=run.workflow_type, event=None, command="", message=message
        )
    return None


def _describe_replacement(issued: Command, later: list[Command]) -> str:
    """Say which command the code issues in place of a recorded one, and whether the history has it ``later``."""
    moved = next((command for command in later if command.identity == issued.identity), None)
    if moved is None:
        return f"the code issues {issued} instead"
    # The replay stops here, so a reordered command can't be distinguished from a removed one.
    return (
        f"the code issues {issued} instead, which the history has at event {moved.event}: "
        "the order changed, or the command was removed"
    )


def _divergence(run: Run, command: Command, difference: str, field: str | None = None) -> Divergence:
    at = f" at event {command.event}" if command.event else " after the last event"
    return Divergence(
        workflow_id=run.workflow_id,
        workflow_type=run.workflow_type,
        event=command.event,
        command=str(command),
        field=field,
        message=f"{run.workflow_type} {run.workflow_id} diverges{at}, {command}: {difference}",
    )


# Differences between two JSON values.

_ADDED = {"ended", "failed_calls", "must_show", "principal", "reason", "said", "started", "tenant"}
_REMOVED = {"has_rolled_back_steps", "left"}
"""The fields of appends, undos and handovers that have changed since 0.6. None is a key, or reaches a provider."""


def _differences(old: JsonValue, new: JsonValue, path: str = "") -> Iterator[tuple[str, JsonValue, JsonValue]]:
    """Yield the path and both values of each difference."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in sorted({*old, *new} - _REMOVED - {name for name in _ADDED if old.get(name) is None}):
            yield from _differences(old.get(name), new.get(name), f"{path}.{name}" if path else name)
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for index, (before, after) in enumerate(zip(old, new, strict=True)):
            # A command with a single argument needs no index.
            here = f"{path}[{index}]" if path or len(old) > 1 else ""
            yield from _differences(before, after, here)
    elif old != new:
        yield path or "the value", old, new
