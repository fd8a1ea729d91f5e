"""After a restore: close the conversations that can't continue safely.

A conversation's turns are numbered in Temporal, and stored in the database. If the two backups differ in age, its next
turn would get the number, and so the answer or the saga, of another one.

A conversation without any stored turn is left alone, since its application may keep it in another checkpointer. If its
state is lost instead, it refuses the next message as an expired conversation does.
"""

from temporalio.client import Client

from countermand.agents.chat.client import count_started_turns
from countermand.agents.chat.store import ConversationStore
from countermand.saga.history.owners import SESSION_TYPE
from countermand.saga.history.restore_markers import STOPPED
from countermand.saga.history.temporal_queries import bounded_gather, if_found


async def close_conversations(client: Client, store: ConversationStore) -> set[str]:
    """Close each conversation whose turns are not those stored, or that is idle in an open saga. Returns their ids."""

    async def close(session: str) -> str | None:
        handle = client.get_workflow_handle(session)
        idle = await store.read_idle_session(session)
        if idle is None and (await handle.describe()).close_time:
            return None
        started = await count_started_turns(client, (await handle.fetch_history()).events)
        stored = await store.count_turns(session)
        if stored in {0, started} and not (idle and idle.open_saga):
            return None
        await store.write_idle_session(session, None)
        await if_found(handle.terminate(reason=STOPPED))
        return session

    sessions = {run.id async for run in client.list_workflows(f"WorkflowType = '{SESSION_TYPE}'")}
    return set(filter(None, await bounded_gather(lambda session: if_found(close(session)), sessions)))
