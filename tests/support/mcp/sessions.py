"""A substitute for the session workflows behind the MCP server."""

from countermand.cache.values import (
    FactConflict,
    FactRefused,
    PutFactRequest,
    SessionContext,
    SessionFact,
    SessionFacts,
)
from countermand.saga.model.types import JsonObject
from tests.support.contexts import context

SAGA: JsonObject = {"id": "s1/t1", "state": "committed", "steps": []}


class Sessions:
    """Session ``s1`` has a context and no facts; ``foreign`` belongs to another tenant."""

    tenant = "default"

    def __init__(self) -> None:
        self.contexts = {"s1": context(3), "foreign": context(session="foreign", tenant="other")}
        self.kept: dict[str, SessionFact] = {}

    async def list_sessions(self) -> tuple[str, ...]:
        return ("s1",)

    async def context(self, session: str) -> SessionContext | None:
        return self.contexts.get(session)

    async def facts(self, session: str) -> SessionFacts | None:
        if session != "s1":
            return None
        version = sum(fact.version for fact in self.kept.values())
        return SessionFacts(tenant="default", session=session, version=version, facts=tuple(self.kept.values()))

    async def put_fact(self, session: str, put: PutFactRequest) -> SessionFact | FactConflict | FactRefused | None:
        if session != "s1":
            return None
        if put.name == "unwanted":
            return FactRefused(reason="not accepted")
        current = self.kept[put.name].version if put.name in self.kept else 0
        if current != put.expected_version:
            return FactConflict(current_version=current)
        self.kept[put.name] = SessionFact(name=put.name, value=put.value, version=current + 1)
        return self.kept[put.name]

    async def saga_status(self, saga_id: str) -> JsonObject | None:
        return SAGA if saga_id == SAGA["id"] else None
