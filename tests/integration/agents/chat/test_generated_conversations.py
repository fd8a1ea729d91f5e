"""Messages succeed, fail, are edited, revoked and delivered again. The provider and a subagent's memory stay right."""

import operator
import sqlite3
import uuid
from contextlib import closing, nullcontext
from dataclasses import dataclass, field
from typing import Annotated, Any, NamedTuple, TypedDict

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from langchain_core.messages import AIMessage
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, MessagesState, StateGraph

from countermand import Countermand, SagaRolledBack
from countermand.agents import TurnResult
from countermand.agents.chat.client import ChatClient, PendingMessageEdit
from countermand.agents.chat.session_state import SendMessageRequest
from tests.support.own_graphs import Desk, chain


class Memory(TypedDict):
    items: Annotated[list[str], operator.add]


def graph_with_subagent(desk: Desk, checkpointer: SqliteSaver | None) -> Any:
    """Books each word of a message, and answers with all that its subagent remembers."""

    def book(state: Memory) -> None:
        desk.book(state["items"][-1])

    subagent: Any = StateGraph(Memory).add_node(book).add_edge(START, "book").compile(checkpointer=True)

    def answer(state: MessagesState) -> dict[str, object]:
        first, *others = state["messages"][-1].text.split()
        memory = subagent.invoke({"items": [first]})
        for what in others:
            desk.book(what)
        return {"messages": [AIMessage(" ".join(memory["items"]))]}

    return chain(answer, checkpointer=checkpointer)


class Order(NamedTuple):
    item: str
    result: TurnResult
    is_edit: bool = False


@dataclass
class Customer:
    """``orders`` are the committed turns that no edit has replaced. A message's text is also its key."""

    sagas: Countermand
    chat: ChatClient
    orders: list[Order] = field(default_factory=list[Order])
    failures: dict[str, TurnResult] = field(default_factory=dict[str, TurnResult])
    revoked: set[str] = field(default_factory=set[str])

    async def order(self, _index: int) -> None:
        item = uuid.uuid4().hex[:8]
        self._add(Order(item, await self._say(item)))

    async def fail(self, _index: int) -> None:
        text = f"{uuid.uuid4().hex[:8]} car"
        self.failures[text] = await self._say(text)
        assert self.failures[text].ending == "compensated"

    async def edit(self, index: int) -> None:
        item = uuid.uuid4().hex[:8]
        editing = await PendingMessageEdit.read(self.chat, self.orders[index].result.turn)
        ticket = await editing.send(SendMessageRequest(text=item), actor="user")
        del self.orders[index:]
        self._add(Order(item, await self.chat.result(ticket), is_edit=True))
        for text, failure in self.failures.items():
            if failure.turn > editing.edit.turn:
                assert await self._say(text) == failure, "a withdrawn message has run again"

    async def revoke(self, index: int) -> None:
        order = self.orders[index]
        await self.sagas.arevoke(order.result.saga.id, by="grace", reason="a mistake")
        self.revoked.add(order.item)

    async def redeliver(self, index: int) -> None:
        order = self.orders[index]
        if not order.is_edit:
            with pytest.raises(SagaRolledBack) if order.item in self.revoked else nullcontext():
                assert await self._say(order.item) == order.result

    async def _say(self, text: str) -> TurnResult:
        return await self.chat.result(await self.chat.say(SendMessageRequest(text=text), idempotency_key=text))

    def _add(self, order: Order) -> None:
        self.orders.append(order)
        assert order.result.text.split() == [each.item for each in self.orders]


_ACTIONS = st.tuples(st.sampled_from(["order", "fail", "edit", "revoke", "redeliver"]), st.integers(0, 3))


@settings(max_examples=settings().max_examples // 15, phases=[Phase.explicit, Phase.generate])
@given(actions=st.lists(_ACTIONS, min_size=2, max_size=6), has_checkpointer=st.booleans())
@example(actions=[("fail", 0), ("order", 0), ("edit", 1), ("revoke", 0), ("redeliver", 0)], has_checkpointer=False)
@example(actions=[("fail", 0), ("edit", 0)], has_checkpointer=True)
async def test_a_conversation_knows_only_the_turns_that_it_builds_on(
    sagas: Countermand, actions: list[tuple[str, int]], *, has_checkpointer: bool
) -> None:
    desk = Desk()
    name = uuid.uuid4().hex
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        graph = graph_with_subagent(desk, SqliteSaver(database) if has_checkpointer else None)
        async with Countermand(desk.book, name=name, settings=sagas.settings) as own:
            served = own.serve(graph, name="desk")
            chat = ChatClient(client=await own.client(), task_queue=own.task_queue, session=name, graph=served)
            customer = Customer(own, chat)
            await customer.order(0)

            for action, pick in (*actions, ("order", 0)):
                await getattr(customer, action)(pick % len(customer.orders))
                assert desk.booked == sorted({order.item for order in customer.orders} - customer.revoked)


def test_a_subagent_remembers_a_failed_turn_whose_effect_remains(sagas: Countermand) -> None:
    desk = Desk(undoable=lambda _: False)
    with Countermand(desk.book, name=uuid.uuid4().hex, settings=sagas.settings) as own:
        chat = own.chat(own.serve(graph_with_subagent(desk, None), name="desk"))
        chat.say("flight car")

        assert chat.say("hotel").text.split() == desk.booked == ["flight", "hotel"]
