"""The model usage of a saga, read from its history, which includes running and terminated sagas."""

from pydantic import BaseModel
from temporalio.client import Client

from countermand.agents.turn.think import THINK
from countermand.saga.driven.messages import ModelDecision
from countermand.saga.history.requests import if_found
from countermand.saga.model.usage import Usage

_WITH_DECISIONS = {"countermand.call", "countermand.admit_model", "countermand.pause", "countermand.end"}


class _Sent(BaseModel):
    """The relevant part of a graph's request to its saga."""

    decisions: tuple[ModelDecision, ...] = ()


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
    decisions: dict[str, ModelDecision] = {}
    for event in history.events:
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        signal = event.workflow_execution_signaled_event_attributes
        if update.name in _WITH_DECISIONS or signal.signal_name in _WITH_DECISIONS:
            (sent,) = await client.data_converter.decode([*update.args.payloads, *signal.input.payloads], [_Sent])
            decisions |= {decision.id: decision for decision in sent.decisions}
        scheduled = event.activity_task_scheduled_event_attributes
        completed = event.activity_task_completed_event_attributes
        if scheduled.activity_type.name == THINK:
            (request,) = await client.data_converter.decode(scheduled.input.payloads, [_Request])
            models[event.event_id] = request.model
        elif completed.scheduled_event_id in models:
            (response,) = await client.data_converter.decode(completed.result.payloads, [_Response])
            model = models[completed.scheduled_event_id]
            usage[model] = usage.get(model, Usage()).plus(response.usage)
    for decision in decisions.values():
        usage[decision.model] = usage.get(decision.model, Usage()).plus(decision.usage)
    return usage
