"""What the workflows of the locks know."""

from temporalio.client import Client

from countermand.saga.history.temporal_queries import if_found
from countermand.saga.locks.service import SHARDS, LocksWorkflow, shard_of
from countermand.saga.locks.table import LockRelease, LockRequest


async def locks_in_use(client: Client) -> set[str]:
    """The names that are held or waited for."""
    return {name for request in await _requests(client) for name in request.names}


async def lose_locks(client: Client, prefix: str) -> None:
    """Drop the locks whose names have a prefix, as the loss of their table would."""
    for request in await _requests(client):
        if request.names[0].startswith(prefix):
            release = LockRelease(keys=(request.id,), at=request.at)
            await client.get_workflow_handle(shard_of(request.names[0])).signal(LocksWorkflow.release, release)


async def _requests(client: Client) -> list[LockRequest]:
    tables = [await if_found(client.get_workflow_handle(shard).query(LocksWorkflow.table)) for shard in SHARDS]
    return [request for table in tables if table for request in (*table.holds.values(), *table.waiting.values())]
