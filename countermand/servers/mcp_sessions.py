"""The MCP server's access to sessions in Temporal and in the database, for everything that the cache does not have."""

import asyncio
from collections.abc import Awaitable

from temporalio.client import Client, WorkflowHandle, WorkflowQueryFailedError, WorkflowUpdateFailedError

from countermand.agents.chat.session_state import SessionStatus, parse_turn_id
from countermand.agents.chat.store import conversations_of, newest_sessions_of
from countermand.agents.chat.workflows.chat_session import ChatSession, reopen_session
from countermand.cache.sql_checkpointer import SqlCheckpointer
from countermand.cache.values import (
    FactConflict,
    FactRefused,
    PutFactRequest,
    SessionContext,
    SessionFact,
    SessionFacts,
)
from countermand.saga.history.owners import SESSION_TYPE, may_read_saga
from countermand.saga.history.temporal_queries import if_found, owner_query
from countermand.saga.model.access import TenantScope
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.recovery.saga_reader import SagaDetail, SagaNotFound, read_saga
from countermand.servers.access.mcp import caller
from countermand.servers.access.users import Permission

MAX_LISTED = 200
"""The number of sessions that a list shows, the newest first."""


TOOL_RULES = {
    "list_sessions": Permission.INSPECT,
    "get_context": Permission.INSPECT,
    "get_facts": Permission.INSPECT,
    "read_feed": Permission.INSPECT,
    "saga_status": Permission.INSPECT,
    "put_fact": Permission.OPERATE,
}
"""The permission that each MCP tool needs. Customers have none: contexts hold instructions, and agents trust facts."""


class TemporalSessionReader:
    """The sessions of the caller's tenant. A session of another tenant is treated as not found.

    Args:
        client: Connected with the workers' ``ConversationStore``.
        tenant: The tenant of a client over stdio.
    """

    def __init__(self, client: Client, *, tenant: str = "default") -> None:
        self._client = client
        self._conversations = conversations_of(client)
        self._tenant = tenant

    @property
    def tenant(self) -> str:
        """The tenant of the request that is being handled."""
        user = caller()
        return user.tenant if user else self._tenant

    @property
    def _scope(self) -> TenantScope:
        """All roles that may use this server have the scope of their tenant."""
        return TenantScope(tenant=self.tenant)

    async def list_sessions(self) -> tuple[str, ...]:
        """The newest sessions, running or closed, and then those whose workflows Temporal has deleted."""
        query = f"WorkflowType = '{SESSION_TYPE}' AND {owner_query(self._scope)}"
        ids = [run.id async for run in self._client.list_workflows(query, limit=MAX_LISTED)]
        threads = self._conversations.checkpointer
        if isinstance(threads, SqlCheckpointer):
            ids += await asyncio.to_thread(newest_sessions_of, self.tenant, threads, MAX_LISTED)
        # Most sessions are in both lists, and Temporal's has one entry for each run.
        return tuple(dict.fromkeys(ids))[:MAX_LISTED]

    async def context(self, session: str) -> SessionContext | None:
        """A session's conversation."""
        status = await _found(self._session(session).query(ChatSession.status))
        # Temporal may have deleted the workflow of an idle session.
        status = status or await self._conversations.read_idle_session(session)
        if status is None or status.tenant != self.tenant:
            return None
        if status.context is None:
            # No turn has ended yet.
            return SessionContext(tenant=status.tenant, session=session, version=0, messages=())
        return await self._conversations.read(status.context, status.tenant)

    async def facts(self, session: str) -> SessionFacts | None:
        """A session's facts."""
        facts = await _found(self._session(session).query(ChatSession.facts))
        if facts is None and (idle := await self._conversations.read_idle_session(session)):
            version = sum(fact.version for fact in idle.facts)
            facts = SessionFacts(tenant=idle.tenant, session=session, version=version, facts=idle.facts)
        if facts is None or facts.tenant != self.tenant:
            return None
        return facts

    async def put_fact(self, session: str, put: PutFactRequest) -> SessionFact | FactConflict | FactRefused | None:
        """Store a fact through the session's workflow. Returns None if the tenant has no such session."""
        # The facts are read only to check the session's tenant.
        if await self.facts(session) is None:
            return None
        try:
            while not (result := await if_found(self._session(session).execute_update(ChatSession.put_fact, put))):
                if not await reopen_session(self._client, session):
                    return FactRefused(reason="the session is closed: its facts can't be changed")
        except WorkflowUpdateFailedError as error:
            return FactRefused(reason=str(error.cause))
        return result

    async def saga_status(self, saga_id: str) -> JsonObject | None:
        """The report of a saga of this tenant. That of a turn without a saga is committed, and has no steps."""
        turn = parse_turn_id(saga_id)
        stored = turn and await self._conversations.read_turn(*turn)
        if stored and not stored.saga_id and stored.message.sender.tenant == self.tenant:
            empty = SagaDetail(
                id=saga_id,
                state=SagaState.COMMITTED,
                running=False,
                cause=None,
                cancelled=False,
                residuals=(),
                steps=(),
            )
            return empty.model_dump(mode="json")
        if not await may_read_saga(self._client, saga_id, self._scope):
            return None
        try:
            detail = await read_saga(self._client, saga_id)
        except SagaNotFound:
            return None
        return detail.model_dump(mode="json")

    def _session(self, session: str) -> WorkflowHandle[ChatSession, SessionStatus]:
        return self._client.get_workflow_handle_for(ChatSession.run, session)


async def _found[T](query: Awaitable[T]) -> T | None:
    """The result of a query, or None if the session does not exist."""
    try:
        return await if_found(query)
    except WorkflowQueryFailedError:
        # The id is that of another kind of workflow, such as a saga, which does not know the query.
        return None
