"""Reads a workflow of an earlier release from its history, since no worker can replay it to answer a query."""

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from temporalio.api.common.v1 import Payloads
from temporalio.client import Client


class Update(NamedTuple):
    """An update that has ended. Its values are plain JSON, like all others here; ``result`` is None if it failed."""

    name: str
    argument: Any
    result: Any


@dataclass
class Child:
    """A child workflow. It has no ``result`` unless its parent has seen it complete."""

    input: Any
    result: Any = None


@dataclass
class Run:
    """What the newest run of a workflow was given, and has done. ``children`` are in order, by their ids."""

    input: Any
    result: Any = None
    updates: list[Update] = field(default_factory=list[Update])
    children: dict[str, Child] = field(default_factory=dict[str, Child])


async def read_run(client: Client, workflow_id: str) -> Run:
    """Read the newest run of a workflow. Raises ``RPCError`` if Temporal no longer has it."""

    async def value_of(payloads: Payloads) -> Any:  # noqa: ANN401 - each release has its own fields
        return next(iter(await client.data_converter.decode(payloads.payloads)), None)

    events = client.get_workflow_handle(workflow_id).fetch_history_events()
    run = Run(await value_of((await anext(events)).workflow_execution_started_event_attributes.input))
    requests: dict[str, tuple[str, Any]] = {}
    async for event in events:
        match event.WhichOneof("attributes"):
            case "workflow_execution_update_accepted_event_attributes":
                request = event.workflow_execution_update_accepted_event_attributes.accepted_request
                requests[request.meta.update_id] = (request.input.name, await value_of(request.input.args))
            case "workflow_execution_update_completed_event_attributes":
                answer = event.workflow_execution_update_completed_event_attributes
                run.updates.append(Update(*requests[answer.meta.update_id], await value_of(answer.outcome.success)))
            case "start_child_workflow_execution_initiated_event_attributes":
                start = event.start_child_workflow_execution_initiated_event_attributes
                run.children[start.workflow_id] = Child(await value_of(start.input))
            case "child_workflow_execution_completed_event_attributes":
                end = event.child_workflow_execution_completed_event_attributes
                run.children[end.workflow_execution.workflow_id].result = await value_of(end.result)
            case _:
                # In an event of another type, these attributes are empty.
                run.result = await value_of(event.workflow_execution_completed_event_attributes.result)
    return run
