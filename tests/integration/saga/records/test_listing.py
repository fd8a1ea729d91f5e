"""A search finds a saga by the same filters while it is open as after it has closed."""

import uuid
from functools import partial
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from countermand import Countermand, Principal, TenantScope
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.search import SagaQuery
from countermand.testing import until
from tests.support.own_graphs import GO, Desk


@pytest.mark.real_temporal
async def test_an_open_saga_is_found_by_its_origin(sagas: Countermand) -> None:
    desk, name = Desk(), uuid.uuid4().hex
    client = await sagas.client()

    def book_and_ask(_state: object) -> None:
        desk.book("flight")
        interrupt("Anything else?")

    async def states(**filters: str) -> list[str]:
        found = await search_sagas(client, TenantScope(), SagaQuery.model_validate(filters))
        return [saga.state for saga in found]

    builder: Any = StateGraph(MessagesState)
    graph = builder.add_node(book_and_ask).add_edge(START, "book_and_ask").compile(InMemorySaver())
    agent = sagas.wrap(graph, principal=Principal(user=name), on_interrupt="hold")
    await agent.ainvoke(GO, {"configurable": {"thread_id": name}})
    await until(partial(states, user=name))

    assert await states(thread=name) == ["open"]
    assert await states(text=f"{name} Flight") == ["open"]
    assert await states(text=f"{name} hotel") == []
    assert await states(started_by=name) == ["open"]
    assert await states(thread=name, started_by="somebody else") == []
