"""Editing a message of a conversation, also while a saga spans messages."""

import asyncio
import operator
import threading
import uuid
from collections.abc import AsyncGenerator
from datetime import timedelta
from typing import Annotated, Any

import pytest
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph

from countermand import (
    Call,
    Countermand,
    IdempotencyError,
    KeepOpenMiddleware,
    Money,
    Policy,
    compensable,
    irreversible,
)
from countermand.agents import TurnResult
from countermand.agents.chat.client import ChatClient, MessageNotEditable, PendingMessageEdit
from countermand.agents.chat.served_graph import ServedGraph
from countermand.agents.chat.session_state import SendMessageRequest
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.policy.approvals import decide_approval
from countermand.testing import until
from tests.support.contexts import settled_context
from tests.support.declarations import RAISES
from tests.support.models.clerk import clerk_with
from tests.support.own_graphs import Desk, Obedient


class Trip(MessagesState):
    wishes: Annotated[list[str], operator.add]


MAILS: list[str] = []


@irreversible(approval="never")
def mail(what: str) -> None:
    """Send a mail."""
    MAILS.append(what)


@pytest.fixture
async def own(sagas: Countermand, desk: Desk) -> AsyncGenerator[Countermand]:
    """A tool that a function has declared must be listed to be revoked."""
    async with Countermand(desk.book, mail, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        yield own


async def chat_with(sagas: Countermand, served: ServedGraph, *texts: str) -> ChatClient:
    session = uuid.uuid4().hex
    for text in texts:
        await sagas.chat(served, session=session).asay(text)
    await settled_context(await sagas.client(), session)
    return ChatClient(client=await sagas.client(), task_queue=sagas.task_queue, session=session, model="", graph=served)


async def edit(chat: ChatClient, turn: int, text: str, newest: int | None = None, key: str | None = None) -> TurnResult:
    editing = await PendingMessageEdit.read(chat, turn, newest)
    return await chat.result(await editing.send(SendMessageRequest(text=text), actor="user", idempotency_key=key))


async def test_an_edit_undoes_later_turns_and_asks_before_it_repeats_what_remains(own: Countermand, desk: Desk) -> None:
    def act(state: Trip) -> dict[str, object]:
        wish = state["messages"][-1].text
        (mail if wish.startswith("Dear") else desk.book)(wish)
        earlier = " | ".join(message.text for message in state["messages"][:-1:2])
        return {"messages": [AIMessage(f"{state['wishes']} {earlier}")], "wishes": [wish]}

    served = own.serve(StateGraph(Trip).add_node(act).add_edge(START, "act").compile(), name="travel")
    chat = await chat_with(own, served, "flight", "Rome", "Dear Ada", "taxi")

    shown = [(effect.tool, bool(effect.undo)) for effect in (await PendingMessageEdit.read(chat, 2)).effects]
    assert shown == [("book", True), ("mail", False), ("book", True)]
    with pytest.raises(MessageNotEditable, match="has continued"):
        await edit(chat, 2, "Paris", newest=3)
    assert desk.cancelled == []

    first, repeat = [await edit(chat, 2, "Paris", newest=4, key="once") for _ in range(2)]

    assert (first, desk.booked, desk.cancelled) == (repeat, ["Paris", "flight"], [2, 1])
    assert first.text == "['flight'] flight | I have withdrawn some messages. What is left of them?"
    assert "Dear Ada" in str(await settled_context(chat.client, chat.session))
    with pytest.raises(MessageNotEditable, match="was replaced"):
        await edit(chat, 3, "Dear Bob")
    with pytest.raises(IdempotencyError):
        await edit(chat, 5, "Oslo", key="once")
    assert desk.booked == ["Paris", "flight"]

    ticket = await (await PendingMessageEdit.read(chat, 5)).send(SendMessageRequest(text="Dear Ada!"), actor="user")

    async def asked() -> list[str]:
        return [request.id for request in report.approvals] if (report := await chat.report(ticket)) else []

    await until(asked)
    await decide_approval(chat.client, (await asked())[0], granted=False, by="grace")
    await chat.result(ticket)
    assert (MAILS, desk.booked) == (["Dear Ada"], ["flight"])


@pytest.mark.parametrize("options", [{"only_informs": True}, {"price": "free"}, {}])
async def test_what_an_undone_order_has_left_is_repeated_unasked_only_if_it_only_informs(
    sagas: Countermand, desk: Desk, options: Any
) -> None:
    sent: list[str] = []

    @irreversible(approval="never", **options)
    def deliver(what: str) -> None:
        """Deliver it."""
        sent.append(what)

    async with Countermand(desk.book, deliver, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        served = own.serve(clerk_with(desk.book, deliver, model=Obedient(script=())), name="travel")
        chat = await chat_with(own, served, "book:Rome deliver:ticket")
        editing = await PendingMessageEdit.read(chat, 1)
        ticket = await editing.send(SendMessageRequest(text="book:Paris deliver:ticket"), actor="user")

        async for report in chat.watch(ticket):
            for request in () if isinstance(report, str) else report.approvals:
                await decide_approval(chat.client, request.id, granted=False, by="grace")

    assert (sent, desk.booked) == ((["ticket", "ticket"], ["Paris"]) if "only_informs" in options else (["ticket"], []))


async def test_the_preview_of_an_edit_says_that_an_order_needs_a_second_person(own: Countermand, desk: Desk) -> None:
    agent = own.wrap(clerk_with(desk.book, model=Obedient(script=())), policy=Policy(four_eyes=True))
    chat = await chat_with(own, own.serve(agent, name="strict"), "book:Rome")

    (order,) = (await PendingMessageEdit.read(chat, 1)).sagas

    assert (order.is_undoable, "only our staff can undo it" in order.why_left_whole) == (False, True)


async def test_an_edit_is_finished_although_its_client_dies(sagas: Countermand, desk: Desk) -> None:
    is_undoing = threading.Event()
    has_died = threading.Event()

    def cancel(call: Call[dict[str, int]]) -> None:
        is_undoing.set()
        assert has_died.wait(30)
        desk.cancel(call.result)

    @compensable(undo=cancel, **RAISES)
    def book(what: str) -> dict[str, int]:
        """Book it."""
        return desk.reserve(what)

    async def has_booked_paris() -> bool:
        return "Paris" in desk.made

    async with Countermand(book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        served = own.serve(clerk_with(book, model=Obedient(script=())), name="travel")
        chat = await chat_with(own, served, "book:Rome", "book:taxi")
        client = asyncio.create_task(edit(chat, 1, "book:Paris"))
        assert await asyncio.to_thread(is_undoing.wait, 30)
        client.cancel()
        await asyncio.wait([client])
        has_died.set()

        await until(has_booked_paris, within=timedelta(seconds=30))

        assert (desk.booked, desk.cancelled) == (["Paris"], [1, 0])
        (ticket,) = await chat.tickets_from(3)
        assert (await chat.result(ticket)).ending == "committed"


@pytest.mark.real_temporal
async def test_an_edit_rolls_back_the_open_saga_and_says_so(own: Countermand, desk: Desk) -> None:
    clerk = clerk_with(desk.book, model=Obedient(script=()), middleware=[KeepOpenMiddleware()])
    agent = own.wrap(clerk, keep_open=timedelta(hours=1))
    chat = await chat_with(own, own.serve(agent, name="open"), "book:flight", "book:Rome")

    assert (await edit(chat, 2, "book:Paris commit_transaction:")).ending == "committed"

    context = str(await settled_context(chat.client, chat.session))
    assert desk.booked == ["Paris"]
    assert ("book:flight" in context, "book:Rome" in context, "Undone: book" in context) == (True, False, True)


def test_a_call_with_a_price_does_more_than_inform() -> None:
    with pytest.raises(ToolDeclarationError, match="remove only_informs"):

        @irreversible(only_informs=True, price=lambda _: Money(amount=500, currency="usd"))
        def deliver(what: str) -> None:
            """Deliver it."""
