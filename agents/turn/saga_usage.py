"""The model usage of a saga, read from its history, which includes running and terminated sagas."""

from pydantic import BaseModel
from temporalio.client import Client

from countermand.agents.turn.team_turn import RUN_CALLS
from countermand.agents.turn.workflow import RUN_GRAPH
from countermand.saga.driven.messages import ModelDecision
from countermand.saga.history.requests import if_found
from countermand.saga.model.usage import Usage

_WITH_DECISIONS = {"countermand.call", "countermand.admit_model", "countermand.pause", "countermand.end", RUN_CALLS}


class _Sent(BaseModel):
    """The relevant part of a graph's request to its saga, or of a run's result."""

    decisions: tuple[ModelDecision, ...] = ()


async def usage_in(client: Client, saga_id: str) -> dict[str, Usage]:
    """The usage by model, in the newest run; empty if no model was called, or the workflow does not exist."""
    history = await if_found(client.get_workflow_handle(saga_id).fetch_history())
    runs: set[int] = set()
    decisions: dict[str, ModelDecision] = {}
    for event in history.events if history else ():
        update = event.workflow_execution_update_accepted_event_attributes.accepted_request.input
        signal = event.workflow_execution_signaled_event_attributes
        completed = event.activity_task_completed_event_attributes
        if event.activity_task_scheduled_event_attributes.activity_type.name == RUN_GRAPH:
            runs.add(event.event_id)
        elif {update.name, signal.signal_name} & _WITH_DECISIONS or completed.scheduled_event_id in runs:
            payloads = [*update.args.payloads, *signal.input.payloads, *completed.result.payloads]
            (sent,) = await client.data_converter.decode(payloads, [_Sent])
            decisions |= {decision.id: decision for decision in sent.decisions}
    usage: dict[str, Usage] = {}
    for decision in decisions.values():
        usage[decision.model] = usage.get(decision.model, Usage()).plus(decision.usage)
    return usage
