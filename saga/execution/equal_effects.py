"""Tells a call's effect from equal ones that were made after it, for an undo or a probe by values.

"Cancel Monday's booking of room 7" cancels whichever booking has that room. That is the call's own during a first
rollback. Other undos come later, when the room may have been booked again::

    the undo of a revocation                       its probe must show no booking with another id
    the repeat of an undo that has found nothing   no other saga may have booked that room meanwhile
    the probe after an undo                        a mere "there is a booking" may mean that of another saga
    the watch for a late request                   a booking that another saga has returned is not the late one
"""

from contextlib import suppress
from dataclasses import replace

from pydantic import BaseModel, JsonValue
from temporalio import activity
from temporalio.client import WorkflowExecution

from countermand.saga.execution.results import is_other_result, known_fields
from countermand.saga.history.load import all_steps
from countermand.saga.history.temporal_queries import SAGA_STATE, bounded_gather, listed, owner_in
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.changed_values import short_digest
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.ids import saga_id_of
from countermand.saga.model.pending import StillPending
from countermand.saga.model.serialization import leaves_in
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject, Principal, ProbeAnswer, ProbeResult, StepContext
from countermand.saga.records.search import ids_in

ANOTHER_EFFECT = for_developer(
    "its undo could hit an equal effect that was made since", 'if the undo names it by an id, declare undo_by="id"'
)

_FINDS_EQUAL_RECORDS = {"values", "locks"}
"""The probes that also find the records of other calls. A quantity has no records."""

_MOST_READ = 500
"""If more sagas have run since a call, their histories are not read, and a person decides."""


async def probe_shows_another(tool: ToolSpec, call: StepContext, args: BaseModel, result: JsonObject | None) -> bool:
    """Whether a call's probe finds a later effect that its undo can't tell from the call's own."""
    if tool.undo_names_effect or tool.probe is None or tool.probe_by not in _FINDS_EQUAL_RECORDS:
        return False
    with suppress(StillPending, ToolRefused):
        probed = await tool.probe(call, args)
        if call.baseline and call.baseline.is_own_an_id:
            return bool(probed.matches.keys() - {call.baseline.own})
        # A record's other fields may have moved on, so only its ids are compared.
        own = _ids_of(tool, result)
        found = _ids_of(tool, probed.result and probed.result.model_dump(mode="json"))
        return bool(own - found and found - own)
    return False


async def may_have_been_made_again(call: StepContext) -> bool:
    """Whether a saga that has run since a call may have an equal call in effect."""
    equal_calls = await _equal_calls_since(call)
    return equal_calls is None or bool(equal_calls)


async def may_be_later_effect(tool: ToolSpec, call: StepContext, args: BaseModel) -> bool:
    """Whether a probe's only record, such as True, would be there for another saga's equal call too."""
    if tool.probe is None or tool.probe_by not in _FINDS_EQUAL_RECORDS:
        return False
    with suppress(StillPending):
        probed = await tool.probe(call, args)
        if probed.answer is ProbeAnswer.LANDED and not probed.matches:
            found = known_fields(probed.result.model_dump(mode="json")) if probed.result else {}
            later = [
                step.args | step.result for step in await _equal_calls_since(call) or [] if step.result is not None
            ]
            return any(found.items() <= fields.items() for fields in later)
    return False


def without_later_calls(tool: ToolSpec) -> ToolSpec:
    """A copy whose probe finds nothing if the user's later sagas have returned all its ``Matches``."""
    probe = tool.probe
    if probe is None or tool.probe_by not in _FINDS_EQUAL_RECORDS:
        return tool

    async def probe_for_own(call: StepContext, args: BaseModel) -> ProbeResult[BaseModel]:
        probed = await probe(call, args)
        if not probed.matches:
            return probed
        later = await _equal_calls_since(call, of=call.principal) or []
        for id_digest, record in probed.matches.items():
            if not any(_has_made(tool, step, id_digest, record) for step in later):
                return probed
        return ProbeResult(ProbeAnswer.NOT_LANDED)

    return replace(tool, probe=probe_for_own)


def _has_made(tool: ToolSpec, step: RecordedStep, id_digest: str, record: BaseModel) -> bool:
    """Whether a step has returned a record, and the id under which ``Matches`` has it."""
    if step.result is None:
        return False
    found = record.model_dump(mode="json")
    ids = _ids_of(tool, step.result)
    is_same = ids == _ids_of(tool, found) if ids else not is_other_result(found, step.result)
    values = ids or {str(value) for _, value in leaves_in(step.result)}
    return is_same and id_digest in map(short_digest, values)


def _ids_of(tool: ToolSpec, record: JsonValue) -> set[str]:
    return {*ids_in(record, {path.rpartition(".")[2] for path in tool.result_ids})}


async def _equal_calls_since(call: StepContext, *, of: Principal | None = None) -> list[RecordedStep] | None:
    """The equal calls in effect of the other sagas that have run since a call; None if there are too many sagas."""
    client = activity.client()
    own = next(step for step in await all_steps(client, call.saga_id, call.execution) if step.no == call.step_no)
    since = own.started or activity.info().scheduled_time
    # The query names none of our search attributes, which the server of a user's own workflow may lack.
    runs = await listed(client, f"ExecutionStatus = 'Running' OR CloseTime >= '{since.isoformat()}'")
    owners = {saga_id_of(run.id): owner_in(run.typed_search_attributes) for run in runs if _is_saga(run)}
    saga_ids = {saga_id for saga_id, owner in owners.items() if of is None or (owner and owner.stored == of.stored)}
    if len(saga_ids) > _MOST_READ:
        return None
    others = await bounded_gather(lambda saga_id: all_steps(client, saga_id), saga_ids - {call.saga_id})
    return [step for steps in others for step in steps if step.in_effect and _is_equal(step, own)]


def _is_saga(run: WorkflowExecution) -> bool:
    return SAGA_STATE in run.typed_search_attributes


def _is_equal(first: RecordedStep, second: RecordedStep) -> bool:
    return (first.tool, first.args) == (second.tool, second.args)
