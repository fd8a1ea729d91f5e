"""The commands of a workflow with their arguments: as recorded in a history, and as the current code issues them."""

from collections.abc import Sequence
from itertools import count
from typing import Any, Literal, NoReturn

from pydantic import JsonValue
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
from typing_extensions import override

from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import Frozen
from countermand.telemetry.runtimes import silent_runtime

Kind = Literal["activity", "child workflow", "result"]


class Command(Frozen):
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


async def rerun_commands(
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
        plugins=[CountermandPlugin(tools)],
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
        # The SDK numbers activities that have no id, and counts local ones too.
        commands, numbers = self.commands, count(1)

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
    converter = pydantic_data_converter.payload_converter
    encoded: list[JsonValue] = converter.from_payloads(converter.to_payloads(args))
    commands.append(Command(kind=kind, id=id_, type=type_, args=encoded))
