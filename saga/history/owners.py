"""Reads the ``Ownership`` of a saga or a conversation. None means that there is no such thing.

Both share Temporal's workflow ids with internal workflows. Each function accepts only its own kind, so that a
request to stop a saga can't reach a conversation, or the workflow that writes a saga's record.
"""

from temporalio.client import Client

from countermand.saga.history.load import all_steps
from countermand.saga.history.runs import describe_workflow, read_closed
from countermand.saga.history.temporal_queries import SAGA_STATE, owner_in
from countermand.saga.model.access import Ownership, Scope
from countermand.saga.model.ids import STARTED_BY, saga_id_of
from countermand.saga.model.types import Principal

SESSION_TYPE = "ChatSession"


async def ownership_of_saga(client: Client, saga_id: str) -> Ownership | None:
    """Who has started a saga, and for whom."""
    if saga_id_of(saga_id) != saga_id:
        # The id is that of a later segment.
        return None
    run = await describe_workflow(client, saga_id)
    acts_for = owner_in(run.typed_search_attributes) if run else None
    if run is None or acts_for is None:
        # Temporal has deleted the history, or has no search attributes. The steps are in the record or the history.
        steps = await all_steps(client, saga_id)
        if not steps and run is None and (record := await read_closed(client, saga_id)):
            steps = record.repeated
        return Ownership.of(steps[0].call.principal, started_by=steps[0].call.started_by) if steps else None

    if SAGA_STATE not in run.typed_search_attributes:
        return None
    return Ownership.of(acts_for, started_by=await run.memo_value(STARTED_BY, None, type_hint=Principal))


async def may_read_saga(client: Client, saga_id: str, scope: Scope) -> bool:
    """Whether a saga exists, and a request with this scope may see it."""
    ownership = await ownership_of_saga(client, saga_id)
    return ownership is not None and ownership.may_read(scope)


async def ownership_of_session(client: Client, session: str) -> Ownership | None:
    """Who has sent a conversation's first message."""
    run = await describe_workflow(client, session)
    if run is None or run.workflow_type != SESSION_TYPE:
        return None
    owner = owner_in(run.typed_search_attributes)
    return Ownership.of(owner) if owner else None
