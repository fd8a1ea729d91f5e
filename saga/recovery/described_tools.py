"""The tools of an application's saga, for a process that does not have its code."""

from temporalio.client import Client

from countermand.saga.driven.messages import CallDetails, CallRequest
from countermand.saga.history.ledgers import APPLICATION_WORKFLOWS, describe_workflow
from countermand.saga.history.steps import decode
from countermand.saga.model.serving import tools_of
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import Toolset


async def tools_for(client: Client, saga_id: str) -> Toolset:
    """The tools by which to read a saga's steps: those that its history describes, or else the client's."""
    saga, own = await describe_workflow(client, saga_id), tools_of(client)
    if saga is None or saga.workflow_type not in APPLICATION_WORKFLOWS:
        return own
    described: dict[str, AnyTool] = {}
    async for event in client.get_workflow_handle(saga_id).fetch_history_events():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        if update.name == "countermand.call":
            request = await decode(client.data_converter, update.args, CallRequest)
            if "tool" in request.details:  # ``undo_to`` has none.
                details = CallDetails.model_validate(request.details)
                tools = (each.as_tool() for each in (details.tool, *details.script_tools))
                described |= {tool.name: tool for tool in tools}
    return Toolset(recorded=lambda name: described.get(name) or own.find(name))
