"""The tools and requests of an application's saga, for a process that does not have its code."""

from typing import NamedTuple

from pydantic import AliasPath, BaseModel, Field
from temporalio.client import Client

from countermand.saga.history.extract import decode, resumed_by
from countermand.saga.history.runs import APPLICATION_WORKFLOWS, describe_workflow
from countermand.saga.model.exception_formatting import without_detail
from countermand.saga.model.tool_descriptor import ToolDescriptor
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.toolset import Toolset, tools_of
from countermand.saga.model.types import JsonObject


class _RecordedCall(BaseModel):
    """The tool and the arguments in a ``CallRequest``, whose class belongs to a higher layer."""

    tool: ToolDescriptor = Field(validation_alias=AliasPath("details", "tool"))
    name: str = Field(validation_alias="tool")
    args: JsonObject


class _RecordedReply(BaseModel):
    """The error in a ``SagaReply``."""

    error: str = ""


class RequestedCall(NamedTuple):
    """A call that an application has asked its saga to make."""

    tool: str
    args: JsonObject


async def tools_for(client: Client, saga_id: str, run_id: str | None = None) -> Toolset:
    """The tools by which to read a saga's steps: those that its history describes, or else the client's."""
    saga = await describe_workflow(client, saga_id, run_id)
    clients_tools = tools_of(client)
    if saga is None or saga.workflow_type not in APPLICATION_WORKFLOWS:
        return clients_tools

    # Each call of an application arrived as an update, with a description of its tool.
    described: dict[str, ToolSpec] = {}
    async for event in client.get_workflow_handle(saga_id, run_id=saga.run_id).fetch_history_events():
        if stopped := await resumed_by(event, client.data_converter):
            described = {name: tool.as_tool() for name, tool in stopped.tools.items()}
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        if update.name != "countermand.call":
            continue
        request = await decode(client.data_converter, update.args, _RecordedCall)
        if request.tool.is_readable:
            tool = request.tool.as_tool()
            described[tool.name] = tool
    # ``recorded`` looks tools up by name, only to read and undo their steps.
    return Toolset(recorded=lambda name: described.get(name) or clients_tools.find(name))


async def call_refused_with(client: Client, saga_id: str, refusal: str) -> RequestedCall | None:
    """The last call that has got this refusal. Unlike a saga's steps, its requests include those that were not sent."""
    requested: dict[str, _RecordedCall] = {}
    refused = None
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request
        if update.input.name == "countermand.call":
            requested[update.meta.update_id] = await decode(client.data_converter, update.input.args, _RecordedCall)
        completed = event.workflow_execution_update_completed_event_attributes
        if (call := requested.get(completed.meta.update_id)) and completed.outcome.success.payloads:
            reply = await decode(client.data_converter, completed.outcome.success, _RecordedReply)
            if without_detail(reply.error) == without_detail(refusal):
                refused = RequestedCall(call.name, call.args)
    return refused
