"""The context of a conversation: a sample, and that of a real session."""

from temporalio.client import Client

from countermand.agents.chat.session_state import TurnState
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.cache.values import SessionContext
from countermand.runtime.worker import plugin_of
from countermand.testing import until

KEY = "cm:{default/s1}:ctx"


def context(version: int = 1, *, text: str = "hello", session: str = "s1", tenant: str = "default") -> SessionContext:
    return SessionContext(
        tenant=tenant, session=session, version=version, messages=({"type": "human", "content": text},)
    )


async def settled_context(client: Client, session: str) -> SessionContext:
    """Wait until a session has taken in its last turn, which it learns of a moment after the turn's caller does."""
    handle = client.get_workflow_handle(session)

    async def has_ended() -> bool:
        return (await handle.query(ChatSession.status)).turns[-1].state is TurnState.ENDED

    await until(has_ended)
    status = await handle.query(ChatSession.status)
    stored = status.context and await plugin_of(client).conversations.read(status.context, status.tenant)
    assert stored
    return stored
