"""A conversation that more than its runs has changed is refused, and any other is recorded and replays."""

import asyncio
import threading
import uuid
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.types import Command

from countermand import Countermand, CountermandError, Policy, Principal
from countermand.agents.chat.client import ChatClient, PendingMessageEdit
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.saga.model.access import TenantScope
from countermand.testing.replay.run import replay_bundle
from tests.integration.agents.chat.served_runs import give_up
from tests.integration.testing.replay.applications import Hotel, Model, Shop
from tests.integration.testing.replay.recording import THREAD, recorded, saved
from tests.support.own_graphs import chain
from tests.support.sagas.segments import rolled_back

ADA = Principal(user="ada")


async def last_saga(sagas: Countermand, graph: Any) -> str:
    report = await sagas.areport(graph, THREAD)
    assert report is not None
    return report.id


async def revoke(sagas: Countermand, saga: str) -> None:
    await sagas.arevoke(saga, by="grace", reason="withdrawn", scope=TenantScope(tenant=ADA.tenant))
    await rolled_back(await sagas.client(), saga)


@pytest.mark.parametrize("first", ["book:suite", "book:suite book:attic"], ids=["after a commit", "after a rollback"])
async def test_a_thread_that_was_updated_is_recorded_only_up_to_that(sagas: Countermand, first: str) -> None:
    hotel = Hotel()
    graph = sagas.wrap(hotel.agent())
    await recorded(sagas, graph, first, "book:single", first)
    before = await last_saga(sagas, graph)
    await graph.aupdate_state(THREAD, {"messages": [("ai", "An operator's note")]})

    with pytest.raises(CountermandError, match="its thread was changed between two runs"):
        await recorded(sagas, graph, "book:double")

    replay_bundle(graph, await saved(sagas, before), state=hotel.state)


async def test_only_a_revocation_before_the_last_message_is_refused(sagas: Countermand) -> None:
    book = Hotel().booking()
    sagas.add(book)
    graph = sagas.wrap(create_agent(Model(shop=Shop()), [book], checkpointer=InMemorySaver()))
    await recorded(sagas, graph, "book:suite")
    suite = await last_saga(sagas, graph)
    await recorded(sagas, graph, "book:single")
    await revoke(sagas, suite)
    await saved(sagas, "1")

    with pytest.raises(CountermandError, match=f"saga {suite} was revoked before a later message"):
        await recorded(sagas, graph, "book:double")


async def test_an_approval_that_has_expired_is_refused(sagas: Countermand) -> None:
    policy = Policy(approval_within=timedelta(seconds=1))
    graph = sagas.wrap(Hotel().agent(approval="always"), policy=policy, approvals="inbox")

    with pytest.raises(CountermandError, match=r"an approval of saga .* has expired"):
        await recorded(sagas, graph, "book:suite")


async def test_a_saga_that_was_cancelled_in_its_pause_is_refused_but_not_one_that_got_new_input(
    sagas: Countermand,
) -> None:
    graph = sagas.wrap(Hotel().agent(approval="always"))
    await recorded(sagas, graph, "book:suite", "book:single")
    waiting = (await sagas.client()).get_workflow_handle(await last_saga(sagas, graph))
    await waiting.cancel()
    await waiting.result()

    with pytest.raises(CountermandError, match="was ended from outside"):
        await recorded(sagas, graph, Command(resume={"decisions": [{"type": "approve"}]}))


async def test_a_served_chat_with_an_edit_is_refused(sagas: Countermand) -> None:
    served = sagas.serve(Hotel().agent(), name="hotel")
    chat = ChatClient(client=await sagas.client(), task_queue=sagas.task_queue, session=uuid.uuid4().hex, graph=served)
    for text in ("greet:Ada", "greet:Bob"):
        await chat.result(await chat.say(SendMessageRequest(text=text, by="ada")))
    await saved(sagas, chat.session)
    edit = await PendingMessageEdit.read(chat, 2)
    await chat.result(await edit.send(SendMessageRequest(text="greet:Eve", by="ada"), actor="customer:ada"))

    with pytest.raises(CountermandError, match="turn t3 is an edit"):
        await saved(sagas, chat.session)


async def test_a_served_chat_that_has_lost_a_run_is_refused(sagas: Countermand) -> None:
    has_begun, is_replaced = threading.Event(), threading.Event()
    book = Hotel().booking()

    def order(_state: MessagesState) -> None:
        book.invoke({"item": "suite"})

    def stall_once(_state: MessagesState) -> None:
        if has_begun.is_set():
            is_replaced.set()
        has_begun.set()
        is_replaced.wait()

    chat = sagas.chat(sagas.serve(chain(order, stall_once), name="hotel"), principal=ADA)
    saying = asyncio.create_task(chat.asay("go"))
    await asyncio.to_thread(has_begun.wait)
    await give_up(await sagas.client(), f"{chat.session}/t1")
    await saying

    with pytest.raises(CountermandError, match="turn t1 has lost a run"):
        await saved(sagas, chat.session)
