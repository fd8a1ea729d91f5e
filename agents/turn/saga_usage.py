"""The model usage of a saga, read from its history, which includes running and terminated sagas."""

from pydantic import BaseModel
from temporalio.client import Client

from countermand.agents.models.usage import Usage
from countermand.agents.turn.think import THINK
from countermand.saga.history.requests import if_found


class _Request(BaseModel):
    """The relevant part of ``ThinkRequest``."""

    model: str


class _Response(BaseModel):
    """The relevant part of ``Thought``."""

    usage: Usage = Usage(requests=1)


async def usage_in(client: Client, saga_id: str) -> dict[str, Usage]:
    """The usage by model, in the newest run; empty if no model was called, or the workflow does not exist."""
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    if history is None:
        return {}
    models: dict[int, str] = {}
    usage: dict[str, Usage] = {}
    for event in history.events:
        scheduled = event.activity_task_scheduled_event_attributes
        completed = event.activity_task_completed_event_attributes
        if scheduled.activity_type.name == THINK:
            (request,) = await client.data_converter.decode(scheduled.input.payloads, [_Request])
            models[event.event_id] = request.model
        elif completed.scheduled_event_id in models:
            (response,) = await client.data_converter.decode(completed.result.payloads, [_Response])
            model = models[completed.scheduled_event_id]
            usage[model] = usage.get(model, Usage()).plus(response.usage)
    return usage
