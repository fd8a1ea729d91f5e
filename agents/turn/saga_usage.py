"""The model usage of a saga, read from its history, which includes running and terminated sagas."""

from pydantic import BaseModel
from temporalio.client import Client

from countermand.agents.models.usage import Usage
from countermand.agents.turn.think import THINK
from countermand.saga.history.local_markers import local_marker
from countermand.saga.history.requests import if_found


class _Request(BaseModel):
    """The relevant part of ``ThinkRequest``."""

    model: str


class _Response(BaseModel):
    """The relevant part of ``Thought``."""

    usage: Usage = Usage(requests=1)


class _LocalResponse(BaseModel):
    """The relevant part of ``LocalThought``."""

    request: _Request
    thought: _Response


async def usage_in(client: Client, saga_id: str) -> dict[str, Usage]:
    """The usage by model, in the newest run; empty if no model was called, or the workflow does not exist."""
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    if history is None:
        return {}
    models: dict[int, str] = {}
    usage: dict[str, Usage] = {}

    def count(model: str, response: _Response) -> None:
        usage[model] = usage.get(model, Usage()).plus(response.usage)

    for event in history.events:
        marker = local_marker(event)
        scheduled = event.activity_task_scheduled_event_attributes
        completed = event.activity_task_completed_event_attributes
        if scheduled.activity_type.name == THINK:
            (request,) = await client.data_converter.decode(scheduled.input.payloads, [_Request])
            models[event.event_id] = request.model
        elif completed.scheduled_event_id in models:
            (response,) = await client.data_converter.decode(completed.result.payloads, [_Response])
            count(models[completed.scheduled_event_id], response)
        elif marker and marker.type == THINK and marker.result:
            (local,) = await client.data_converter.decode(marker.result, [_LocalResponse])
            count(local.request.model, local.thought)
    return usage
