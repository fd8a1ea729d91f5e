# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownArgumentType=false
"""A subgraph with a memory of its own learns of each rollback once, and in its place."""

from contextlib import suppress
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand
from tests.support.own_graphs import THREAD, Desk, chain


@pytest.mark.parametrize(
    ("orders", "remembered"),
    [
        (["seat!", "room", "taxi"], ["seat", "undone", "room", "taxi"]),
        (["seat", "room!", "taxi"], ["seat", "room", "undone", "taxi"]),
        pytest.param(["own!", "seat", "room"], ["seat", "room"], id="a rollback before its first run"),
    ],
)
@pytest.mark.parametrize("method", ["invoke", "ainvoke"])
async def test_a_subgraph_reads_that_its_call_was_undone(
    sagas: Countermand, desk: Desk, orders: list[str], remembered: list[str], method: str
) -> None:
    memory: list[str] = []

    def book(state: Any) -> None:
        memory[:] = ["undone" if "Undone" in message.text else message.text for message in state["messages"]]
        desk.book(memory[-1])

    clerk = chain(book, checkpointer=True)

    def lead(state: Any) -> None:
        order = state["messages"][-1].text
        desk.book("own") if order == "own!" else clerk.invoke({"messages": [order.removesuffix("!")]})
        if order.endswith("!"):
            raise LookupError

    graph = sagas.wrap(chain(lead, checkpointer=InMemorySaver()))
    for order in orders:
        with suppress(LookupError):
            given = {"messages": [order]}
            graph.invoke(given, THREAD) if method == "invoke" else await graph.ainvoke(given, THREAD)

    assert memory == remembered
