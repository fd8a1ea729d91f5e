"""Who owns a saga, a conversation or a batch. None: it does not exist, or the id is that of something else."""

from temporalio.client import Client

from countermand.saga.history.closed import read_closed
from countermand.saga.history.ledgers import describe_workflow
from countermand.saga.history.search_attributes import owner_in
from countermand.saga.model.types import Principal
from countermand.saga.model.workflow_ids import SWARM, saga_id_of

SESSION_TYPE, SWARM_TYPE = "ChatSession", "Swarm"


async def owner_of_saga(client: Client, saga_id: str) -> Principal | None:
    """On whose behalf a saga runs."""
    if saga_id_of(saga_id) != saga_id:
        return None
    saga = await describe_workflow(client, saga_id)
    if saga is None:
        return closed.principal if (closed := await read_closed(client, saga_id)) else None
    return None if saga.workflow_type in {SESSION_TYPE, SWARM_TYPE} else owner_in(saga.typed_search_attributes)


async def owner_of_session(client: Client, session: str) -> Principal | None:
    """Who sent a conversation's first message."""
    return await _owner(client, session, SESSION_TYPE)


async def owner_of_batch(client: Client, batch: str) -> Principal | None:
    """Who started a batch."""
    return await _owner(client, f"{SWARM}{batch}", SWARM_TYPE)


async def _owner(client: Client, workflow_id: str, workflow_type: str) -> Principal | None:
    run = await describe_workflow(client, workflow_id)
    return owner_in(run.typed_search_attributes) if run and run.workflow_type == workflow_type else None
