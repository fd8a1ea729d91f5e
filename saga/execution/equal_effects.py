"""Keeps an undo by values from hitting an equal effect that was made after its call.

"Cancel Monday's booking of room 7" cancels whichever booking has that room. That is the call's own during a first
rollback. Two undos come later, when the room may have been freed and booked again::

    the undo of a revocation                       its probe must show no booking with another id
    the repeat of an undo that has found nothing   no other saga may have booked that room meanwhile
"""

from contextlib import suppress
from datetime import datetime

from pydantic import BaseModel
from temporalio import activity

from countermand.saga.history.load import all_steps
from countermand.saga.history.temporal_queries import SAGA_STATE, bounded_gather, listed
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.ids import saga_id_of
from countermand.saga.model.pending import StillPending
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject, StepContext
from countermand.saga.records.search import ids_in

ANOTHER_EFFECT = "its undo by values could hit an equal effect that was made since"


async def probe_shows_another(tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None) -> bool:
    """Whether a call's probe finds a later effect that its undo can't tell from the call's own."""
    if tool.undo_names_effect or tool.probe is None or tool.probe_by not in {"values", "locks"}:
        return False
    with suppress(StillPending, ToolRefused):
        probed = await tool.probe(call.model_copy(update={"key": call.step_key}), args)
        if call.baseline and call.baseline.is_own_an_id:
            return bool(probed.matches.keys() - {call.baseline.own})
        # A record's other fields may have moved on, so only its ids are compared.
        declared = {path.rpartition(".")[2] for path in tool.result_ids}
        own = {*ids_in(result, declared)}
        found = {*ids_in(probed.result and probed.result.model_dump(mode="json"), declared)}
        return bool(own - found and found - own)
    return False


async def was_made_again(call: StepContext) -> bool:
    """Whether a saga that has run since a call has an equal call in effect."""
    client = activity.client()
    own = next(step for step in await all_steps(client, call.saga_id, call.execution) if step.no == call.step_no)
    saga_ids = await _sagas_since(own.started or activity.info().scheduled_time)
    others = await bounded_gather(lambda saga_id: all_steps(client, saga_id), saga_ids - {call.saga_id})
    return any(_is_equal(step, own) and step.in_effect for steps in others for step in steps)


async def _sagas_since(moment: datetime) -> set[str]:
    runs = await listed(activity.client(), f"ExecutionStatus = 'Running' OR CloseTime >= '{moment.isoformat()}'")
    return {saga_id_of(run.id) for run in runs if SAGA_STATE in run.typed_search_attributes}


def _is_equal(first: RecordedStep, second: RecordedStep) -> bool:
    return (first.tool, first.args) == (second.tool, second.args)
