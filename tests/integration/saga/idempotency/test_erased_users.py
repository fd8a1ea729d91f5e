"""An erased user's requests and ``once_per`` actions still happen only once."""

import sqlite3
import uuid
from collections.abc import AsyncGenerator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
from langchain.agents import create_agent

from countermand import (
    Countermand,
    CountermandError,
    PartlyDone,
    Principal,
    SagaRolledBack,
    SagaState,
    ToolRefused,
    compensable,
)
from countermand.agents.chat.client import SessionClosed
from countermand.cache.connection import RedisConnection
from countermand.runtime.databases import log_location, open_checkpoints, salts_location
from countermand.runtime.erasure import ErasureRefused, forget
from countermand.saga.audit.log import SaltStore
from countermand.saga.history.runs import why_gone
from countermand.saga.history.segments import published_state
from countermand.saga.history.temporal_queries import owner_query
from countermand.saga.records.store import records_of
from countermand.testing import until
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, Desk, Scripted
from tests.support.sagas.segments import newest_segment
from tests.support.servers.redis_servers import PATIENT, RedisServer, valkey_program

pytestmark = pytest.mark.real_temporal


class Customer:
    """A user of an application of their own."""

    def __init__(self, sagas: Countermand, valkey: RedisServer) -> None:
        self.sagas = sagas
        self.principal = Principal(user=uuid.uuid4().hex)
        self._valkey = valkey

    async def forget(self) -> None:
        client = await self.sagas.client()
        settings = self.sagas.settings
        async with RedisConnection(self._valkey.url, PATIENT) as redis:
            with closing(SaltStore(salts_location(settings))) as salts, closing(open_checkpoints(settings)) as threads:
                await forget(client, redis, salts, threads, user=str(self.principal.user))

    async def erase(self) -> None:
        client = await self.sagas.client()

        async def is_erased() -> bool:
            # An erasure is refused while a saga is still closing.
            with suppress(ErasureRefused):
                await self.forget()
                return True
            return False

        async def is_deleted() -> bool:
            return not (await client.count_workflows(owner_query(self.principal))).count

        await until(is_erased)
        await until(is_deleted)


@pytest.fixture
async def ada(sagas: Countermand, tmp_path: Path) -> AsyncGenerator[Customer]:
    with RedisServer(valkey_program(), tmp_path) as valkey:
        async with Countermand(name=uuid.uuid4().hex, settings=sagas.settings) as own:
            yield Customer(own, valkey)


def keyed(key: str) -> Any:
    return {"configurable": {"idempotency_key": key}}


async def test_copies_of_requests_that_had_effects_are_refused(ada: Customer, desk: Desk) -> None:
    sagas, principal = ada.sagas, ada.principal
    agent = sagas.wrap(desk.agent("book:run"), principal=principal)
    failing = sagas.wrap(desk.agent("book:undone", "!"), principal=principal)
    chatting = sagas.serve(desk.agent("book:chat"), name="chat")
    batching = sagas.serve(desk.agent("book:batch"), name="batch")

    async def run() -> None:
        await agent.ainvoke(GO, keyed("run"))

    async def block() -> None:
        async with sagas.transaction(principal=principal, idempotency_key="block"):
            await desk.book.ainvoke({"what": "block"})

    async def chat() -> None:
        await sagas.chat(chatting, session=principal.user, principal=principal).asay("go", idempotency_key="chat")

    async def batch() -> None:
        await sagas.arun_batch(["go"], graph=batching, principal=principal, idempotency_key="batch")

    for deliver in (run, block, chat, batch):
        await deliver()
    with suppress(Exception):
        await failing.ainvoke(GO, keyed("failing"))
    await ada.erase()

    for deliver in (run, block, batch):
        with pytest.raises(CountermandError, match="was erased with its user's data"):
            await deliver()
    with pytest.raises(SessionClosed, match="is taken"):
        await chat()
    assert desk.booked == ["batch", "block", "chat", "run"]

    # A request that was rolled back completely may be tried again, as before.
    await agent.ainvoke(GO, keyed("failing"))
    assert desk.booked.count("run") == 2


@pytest.mark.parametrize(
    "failure", [ToolRefused("expired"), PartlyDone("half", result={"id": "1"})], ids=["refused", "undone"]
)
async def test_a_request_that_has_left_no_effect_is_not_taken_for_erased(ada: Customer, failure: Exception) -> None:
    sent: list[str] = []

    @compensable(undo=lambda _: None, undo_by="id", optional=True, **RAISES)
    def redeem(what: str) -> dict[str, str]:
        """Redeem a coupon."""
        sent.append(what)
        raise failure

    agent = ada.sagas.wrap(create_agent(Scripted(script=["redeem:coupon"]), [redeem]))
    first = ada.sagas.report(await agent.ainvoke(GO, keyed("coupon")))
    assert first
    client = await ada.sagas.client()
    await until(lambda: why_gone(client, first.id))
    attempts = len(sent)

    repeat = ada.sagas.report(await agent.ainvoke(GO, keyed("coupon")))

    assert repeat
    assert (repeat.id, repeat.state, len(sent)) == (first.id, "committed", attempts)


async def test_an_action_stays_done_and_its_claim_names_nobody(ada: Customer) -> None:
    sagas, desk = ada.sagas, Desk(once_per="{args.what}")

    async def book(what: str, *, fails: bool = False) -> str:
        async with sagas.transaction(principal=ada.principal) as saga:
            await desk.book.ainvoke({"what": what})
            if fails:
                raise LookupError
        assert saga.report
        return saga.report.id

    saga_id = await book("seat")
    with suppress(SagaRolledBack):
        await book("room", fails=True)
    with closing(sqlite3.connect(log_location(sagas.settings))) as database:
        (action,) = database.execute("SELECT action FROM saga_claims WHERE saga = ?", [saga_id]).fetchone()
    await ada.erase()

    with pytest.raises(CountermandError, match="was made before"):
        await book("seat")
    await book("room")

    assert desk.booked == ["room", "seat"]
    with closing(sqlite3.connect(log_location(sagas.settings))) as database, database:
        assert not database.execute("SELECT * FROM saga_claims WHERE saga = ?", [saga_id]).fetchall()
        # Anybody could compute this digest from a guess of the action's values.
        assert action.rpartition(":")[2] not in "".join(database.iterdump())
        database.execute("UPDATE saga_claims SET claimed = 0 WHERE saga = ''")
    await records_of(await sagas.client()).delete_expired()
    await book("seat")
    assert desk.booked == ["room", "seat", "seat"]


async def test_a_saga_that_needs_attention_is_not_erased_once_its_segment_is_terminated(ada: Customer) -> None:
    booked: list[str] = []

    def cancel(_call: object) -> None:
        raise ToolRefused("the desk is closed")

    @compensable(undo=cancel, **RAISES)
    async def book(what: str) -> dict[str, str]:
        """Book something."""
        booked.append(what)
        return {"booked": what}

    async with Countermand(book, name=uuid.uuid4().hex, settings=ada.sagas.settings) as own:
        with suppress(SagaRolledBack):
            async with own.transaction(principal=ada.principal) as saga:
                await book("room")
                raise LookupError
        client = await own.client()
        segment = await newest_segment(client, saga.id)

        async def needs_attention() -> bool:
            return published_state(await segment.describe()) is SagaState.NEEDS_ATTENTION

        await until(needs_attention)
    await segment.terminate()

    with pytest.raises(ErasureRefused, match="has not ended"):
        await ada.forget()

    assert booked == ["room"]
