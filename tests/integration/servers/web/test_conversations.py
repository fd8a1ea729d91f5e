"""Turns without a saga, and conversations without a workflow."""

import asyncio
import json
import sqlite3
import uuid
from collections.abc import AsyncGenerator
from contextlib import aclosing, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from itertools import islice
from pathlib import Path
from typing import Any, override

import httpx2
import pytest
from langgraph.checkpoint.base import empty_checkpoint
from temporalio.client import Client, Interceptor, OutboundInterceptor, QueryWorkflowInput

from countermand import CountermandError, Principal
from countermand.agents.chat.client import ChatClient, SessionClosed
from countermand.agents.chat.session_state import SendMessageRequest, SessionInput
from countermand.agents.chat.store import conversations_of, messages_of
from countermand.agents.chat.workflows.chat_session import ChatSession, reopen_session, start_session
from countermand.cache.connection import RedisConnection
from countermand.cache.sql_checkpointer import FencingToken, SqlCheckpointer
from countermand.cache.values import PutFactRequest, SessionFact
from countermand.runtime.erasure import ErasureRefused, forget
from countermand.runtime.worker import run_workers
from countermand.saga.audit.log import SALTS_FILE, SaltStore
from countermand.saga.client.admission import AdmissionController
from countermand.saga.history.runs import describe_workflow
from countermand.saga.recovery.saga_reader import SagaNotFound, read_saga
from countermand.saga.recovery.stuck import why_stuck
from countermand.servers.mcp_sessions import TemporalSessionReader
from countermand.servers.web.live_topics import TopicState
from countermand.servers.web.sessions import SessionTopicProducer
from countermand.servers.web.views import SagaView
from countermand.testing.servers import until
from tests.support.audit.audited_sagas import entries_of
from tests.support.deleted_histories import delete_history
from tests.support.servers.callers import bearer
from tests.support.servers.redis_servers import PATIENT, RedisServer
from tests.support.servers.web_servers import HEADERS, Served, serve
from tests.support.servers.web_shop import Shop


def chat_of(shop: Shop) -> ChatClient:
    return replace(shop.served.site.template, session=shop.tenant, tenant=shop.tenant)


@pytest.fixture
async def idle(shop: Shop) -> ChatClient:
    """A conversation that has become idle after a greeting, and that Temporal has deleted."""
    chat = chat_of(shop)
    start = SessionInput(
        task_queue=chat.task_queue,
        graph=chat.graph,
        model=chat.model,
        tenant=chat.tenant,
        user="ada",
        idle_after=timedelta(seconds=1),
    )
    await start_session(chat.client, chat.session, start)
    await shop.say(chat.session, "hello")
    await delete_when_idle(chat)
    return chat


async def delete_when_idle(chat: ChatClient) -> None:
    await chat.client.get_workflow_handle(chat.session).result()
    await delete_history(chat.client, chat.session)


async def turns_on_page(shop: Shop, session: str) -> AsyncGenerator[SagaView]:
    topic = {"topic": f"session:{session}"}
    async with shop.http.stream("GET", "/api/live", params=topic, headers=bearer("customer-own")) as answer:
        async for line in answer.aiter_lines():
            if line.startswith("data: "):
                event = json.loads(line.removeprefix("data: "))
                assert not (event["key"] in {"problem", "closed"} and event["value"]), event
                if event["key"].startswith("turn/"):
                    yield SagaView.model_validate(event["value"])


async def next_ended(turns: AsyncGenerator[SagaView]) -> SagaView:
    return await anext(turn async for turn in turns if not turn.running)


async def test_a_page_shows_an_idle_conversation_and_follows_its_next_runs(shop: Shop, idle: ChatClient) -> None:
    assert not await shop.sees("customer-other", f"session:{idle.session}", "")
    async with aclosing(turns_on_page(shop, idle.session)) as turns:
        greeting = await anext(turns)
        assert (greeting.said, greeting.ending, greeting.transaction) == ("hello", "no_effect", "")
        assert await describe_workflow(idle.client, idle.session) is None

        for text in "hello again", "hi":
            await shop.say(idle.session, text)
            assert (await next_ended(turns)).said == text
            await idle.client.get_workflow_handle(idle.session).result()


async def test_a_turn_that_no_worker_takes_is_reported_and_can_be_stopped(shop: Shop) -> None:
    chat = chat_of(shop)
    chat = replace(chat, graph=chat.graph.model_copy(update={"run_queue": "unserved"}))
    ticket = await chat.say(SendMessageRequest(text="hello", by="ada"))

    async def is_reported() -> bool:
        stuck = await why_stuck(chat.client, chat.session, timedelta())
        return stuck is not None and "no worker on unserved has taken its message" in stuck.line

    await until(is_reported)
    await until(lambda: shop.sees("customer-own", "conversations", "hello"))
    async with aclosing(turns_on_page(shop, chat.session)) as turns:
        waiting = await anext(turns)
        assert (waiting.said, waiting.running, waiting.transaction) == ("hello", True, "")
        for caller in "customer-other", "operator-foreign":
            assert (await shop.post("/api/stop", {"saga": ticket.saga_id}, caller)).status_code == 404
        assert await describe_workflow(chat.client, ticket.saga_id) is None

        assert (await shop.post("/api/stop", {"saga": ticket.saga_id})).is_success

        assert (await next_ended(turns)).cancelled


async def test_the_conversation_that_was_used_last_is_listed_first(shop: Shop) -> None:
    await shop.say("older", "hello")
    await shop.say("newer", "hi")
    assert await shop.sees("customer-own", "conversations:1", "newer")

    await shop.say("older", "hello again")

    # A topic outlives its last reader for a moment, so the next one may first get its earlier value.
    await until(lambda: shop.sees("customer-own", "conversations:1", "older"))


async def test_a_turn_without_a_saga_is_found_in_the_audit_log(shop: Shop, tmp_path: Path) -> None:
    turn = await shop.say("talk", "hello")

    with pytest.raises(SagaNotFound, match=r"chat turn that only answers .* 'countermand audit show'"):
        await read_saga(shop.served.client, turn)
    assert [entry.kind for entry in entries_of(tmp_path, turn)] == ["message", "decision"]


class NoQueries(Interceptor):
    @override
    def intercept_client(self, next: OutboundInterceptor) -> OutboundInterceptor:
        class Outbound(OutboundInterceptor):
            @override
            async def query_workflow(self, input: QueryWorkflowInput) -> Any:
                raise AssertionError(f"{input.id} was queried")

        return Outbound(next)


async def test_a_page_catches_up_without_asking_a_worker(served: Served) -> None:
    chat = replace(served.site.template, session=served.site.template.task_queue)
    for text in "hello", served.order():
        await chat.result(await chat.say(SendMessageRequest(text=text, by="ada", confirmed=True)))
    await chat.client.get_workflow_handle(chat.session).signal(ChatSession.close)
    config = chat.client.config()
    config["interceptors"] = [NoQueries()]
    topic = TopicState("session")

    await SessionTopicProducer(Client(**config), served.site.feed, chat.session, topic, with_errors=True).run()

    shown = {update.key: json.loads(update.value) for update in topic.since(0)}
    assert (shown["turn/1"]["ending"], shown["turn/2"]["ending"], shown["closed"]) == ("no_effect", "committed", True)
    assert shown["turn/2"]["steps"]


async def test_an_idle_conversation_is_listed_after_temporals_retention(shop: Shop, idle: ChatClient) -> None:
    async def is_unlisted() -> bool:
        return not (await idle.client.count_workflows(f"WorkflowId = '{idle.session}'")).count

    await until(is_unlisted)

    assert await shop.sees("customer-own", "conversations:6", "hello")
    assert not await shop.sees("customer-other", "conversations:6", "hello")
    assert await TemporalSessionReader(idle.client, tenant=idle.tenant).list_sessions() == (idle.session,)
    for other_tenant in idle.tenant[:-1], idle.tenant.upper():
        assert await TemporalSessionReader(idle.client, tenant=other_tenant).list_sessions() == ()


async def test_an_idle_conversation_has_its_context_and_facts(idle: ChatClient) -> None:
    own, foreign = TemporalSessionReader(idle.client, tenant=idle.tenant), TemporalSessionReader(idle.client)
    put = PutFactRequest(name="city", value="Bonn", expected_version=0)
    fact = SessionFact(name="city", value="Bonn", version=1)

    assert await own.put_fact(idle.session, put) == fact
    await delete_when_idle(idle)

    facts = await own.facts(idle.session)
    assert facts is not None
    assert (facts.version, facts.facts) == (1, (fact,))
    assert "hello" in str(await own.context(idle.session))
    assert (await foreign.context(idle.session), await foreign.put_fact(idle.session, put)) == (None, None)
    assert await describe_workflow(idle.client, idle.session) is None


async def test_an_idle_conversation_is_closed_and_erased(
    idle: ChatClient, page_valkey: RedisServer, tmp_path: Path
) -> None:
    with (
        closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
        closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
    ):
        async with RedisConnection("redis://127.0.0.1:1") as unavailable:
            with pytest.raises(ErasureRefused, match="Redis"):
                await forget(idle.client, unavailable, salts, threads, user="ada", tenant=idle.tenant)
        with pytest.raises(SessionClosed):
            await idle.say(SendMessageRequest(text="hello again", by="ada"))
        with closing(sqlite3.connect(tmp_path / SALTS_FILE)) as database:
            assert (f"{idle.session}/t1",) in database.execute("SELECT saga FROM audit_salts").fetchall()

        async with RedisConnection(page_valkey.url, PATIENT) as redis:
            await forget(idle.client, redis, salts, threads, user="ada", tenant=idle.tenant)

        assert not salts.forget(f"{idle.session}/t1")
        assert [*threads.list(None)] == []
    assert not await reopen_session(idle.client, idle.session)


@pytest.mark.parametrize("is_finished", [True, False], ids=["erased", "being erased"])
async def test_a_message_that_races_an_erasure_does_not_bring_the_conversation_back(
    idle: ChatClient, page_valkey: RedisServer, tmp_path: Path, *, is_finished: bool
) -> None:
    store = conversations_of(idle.client)
    read_before_erasure = await store.read_idle_session(idle.session)
    assert read_before_erasure is not None
    with (
        closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
        closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
        suppress(ErasureRefused),
    ):
        # Without Redis, an erasure stops after it has closed the conversation.
        async with RedisConnection(page_valkey.url if is_finished else f"unix://{tmp_path}/none", PATIENT) as redis:
            await forget(idle.client, redis, salts, threads, user="ada", tenant=idle.tenant)

    await start_session(idle.client, idle.session, read_before_erasure)

    async def is_deleted() -> bool:
        return await describe_workflow(idle.client, idle.session) is None

    await until(is_deleted)
    assert not await reopen_session(idle.client, idle.session)
    assert ([*store.checkpointer.list(None)] == []) == is_finished


async def test_a_stalled_worker_stores_nothing_in_an_erased_conversation_whose_name_is_tried_again(
    idle: ChatClient, page_valkey: RedisServer, tmp_path: Path
) -> None:
    store = conversations_of(idle.client)
    turn = await store.read_turn(idle.session, 1)
    assert turn is not None
    with (
        closing(SaltStore(tmp_path / SALTS_FILE)) as salts,
        closing(SqlCheckpointer(tmp_path / "checkpoints.db", None)) as threads,
    ):
        async with RedisConnection(page_valkey.url, PATIENT) as redis:
            await forget(idle.client, redis, salts, threads, user="ada", tenant=idle.tenant)
        assert [*threads.list(None)] == []

        with pytest.raises(SessionClosed, match="is taken"):
            await idle.say(SendMessageRequest(text="hello", by="bob"))

        stalled = threads.with_token(FencingToken(idle.session, 900_001))
        with pytest.raises(CountermandError, match="was erased"):
            stalled.put({"configurable": {"thread_id": idle.session}}, empty_checkpoint(), {}, {})
        with pytest.raises(CountermandError, match="was erased"):
            await store.write_turn(idle.session, 1, turn)
        assert [*threads.list({"configurable": {"thread_id": idle.session}})] == []
        threads.delete_idle(datetime.now(UTC) + timedelta(days=1))

    again = await idle.result(await idle.say(SendMessageRequest(text="hello", by="ada")))
    assert (again.turn, again.ending) == (1, "no_effect")


async def test_messages_wait_in_the_server_while_no_worker_takes_them_and_are_then_turned_away(served: Served) -> None:
    admission = AdmissionController(patience=timedelta(seconds=1))
    template = replace(served.site.template, task_queue=f"behind-{uuid.uuid4().hex}", admission=admission)

    async with serve(replace(served.site, template=template)) as url, httpx2.AsyncClient(timeout=60) as http:
        messages = [{"session": f"crowd-{number}", "text": "hello"} for number in range(30)]
        sent = [asyncio.create_task(http.post(f"{url}/api/say", json=each, headers=HEADERS)) for each in messages]
        turned_away = [await answer for answer in islice(asyncio.as_completed(sent), 20)]
        async with run_workers(served.client, task_queue=template.task_queue):
            statuses = [answer.status_code for answer in await asyncio.gather(*sent)]

    with closing(SqlCheckpointer(served.site.state_folder / "checkpoints.db", None)) as threads:
        stored = messages_of(Principal(user="owner"), threads)
    assert all("was not admitted" in answer.text for answer in turned_away)
    assert (set(statuses), len(stored)) == ({200, 503}, statuses.count(200))
