"""What a restore from a backup, and the erasure of a user, do to batches."""

from functools import partial

from sqlalchemy import select
from temporalio.client import Client

from countermand.agents.batch.outcomes import LineOutcome
from countermand.agents.batch.snapshot import read_snapshot, with_lost_attempts
from countermand.agents.batch.state import BatchState
from countermand.agents.batch.store import ALL, list_batches, load_states, retried_on_conflict
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.audit.database import JobItemRow, JobRow
from countermand.saga.model.ids import BATCH
from countermand.saga.model.types import Principal
from countermand.saga.records import jobs
from countermand.saga.records.shared_database import database_of


@retried_on_conflict
async def stop_restored_batches(client: Client) -> set[str]:
    """Update all batches from their sagas' records, and stop the unfinished ones for good. Returns their workflows.

    A line that is queued or running in the rows may have had effects that neither Temporal nor a record shows.
    """
    in_doubt = LineOutcome(TurnOutcome.NEEDS_ATTENTION)
    stopped: set[str] = set()
    for batch_id in await list_batches(client):
        batch = await read_snapshot(client, batch_id, ALL)
        items = await with_lost_attempts(client, batch_id, batch.items)
        changes = batch.stored.changes(item.ended(in_doubt) if item.is_running else item for item in items)
        if batch.stored.state.after(batch.stored.changes(items)).has_work:
            await batch.stored.save(changes, BatchState.restored)
            stopped.add(f"{BATCH}{batch_id}")
        elif changes:
            await batch.stored.save(changes)
    return stopped


async def find_unfinished_batch(client: Client, user: Principal) -> str | None:
    """Return a batch that is running lines, and that a user owns or has a line in."""
    for batch_id in await list_batches(client, jobs.is_owned_by(user) | jobs.has_item_for(user)):
        if not (await read_snapshot(client, batch_id)).state.is_idle:
            return batch_id
    return None


@retried_on_conflict
async def erase_batches(client: Client, user: Principal) -> int:
    """Delete a user's batches, and the content of their lines in others' batches. Returns the number of the former."""
    account = str(user.user)
    taken_over = [state.id for state in await load_states(client, user.tenant) if account in state.former_owners]
    for batch_id in await list_batches(client, jobs.has_item_for(user) | JobRow.name.in_(taken_over)):
        batch = await read_snapshot(client, batch_id, JobItemRow.account.in_([account, ""]))
        erased = [item.erased() for item in batch.items if batch.state.is_line_of(item, account)]
        await batch.stored.save(batch.stored.changes(erased), partial(BatchState.without_former_owner, user=account))

    owned = await list_batches(client, jobs.is_owned_by(user))
    # A client that died while it stored a batch has left a job without a name.
    is_erased = jobs.is_owned_by(user) | (JobRow.name.is_(None) & jobs.has_item_for(user))
    erased_jobs = select(JobRow.id).filter_by(namespace=client.namespace).where(is_erased)
    await database_of(client).write(partial(jobs.remove_jobs, erased_jobs))
    return len(owned)
