"""A subgraph or an entrypoint with a memory of its own learns of each rollback once, and in its place."""

from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint

from countermand import Countermand, SagaRolledBack
from tests.support.own_graphs import THREAD, Desk, chain, simulated_settings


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


@pytest.mark.parametrize("in_dict", [False, True])
@pytest.mark.parametrize("undone_by", ["a refusal", "a revocation"])
def test_an_entrypoint_reads_that_its_call_was_undone(
    tmp_path: Path, desk: Desk, undone_by: str, *, in_dict: bool
) -> None:
    @entrypoint(checkpointer=InMemorySaver())
    def chat(orders: list[str], previous: Any) -> Any:
        known = previous["messages"] if in_dict and previous else previous or []
        for order in orders:
            with suppress(ToolException):
                desk.book(order)
        messages = [*known, HumanMessage("go"), AIMessage("done")]
        return entrypoint.final(value=known, save={"messages": messages} if in_dict else messages)

    with Countermand(desk.book, settings=simulated_settings(tmp_path)) as sagas:
        graph = sagas.wrap(chat)
        if undone_by == "a refusal":
            with pytest.raises(SagaRolledBack):
                graph.invoke(["seat", "car"], THREAD)
        else:
            graph.invoke(["seat"], THREAD)
            sagas.revoke(sagas.report(graph, THREAD).id, by="grace", reason="a wrong seat")
        graph.invoke(["room"], THREAD)
        known = graph.invoke([], THREAD)

    assert ["undone" if "Undone" in each.text else each.text for each in known] == [
        "go",
        "done",
        "undone",
        "go",
        "done",
    ]
    assert desk.booked == ["room"]


def test_what_an_entrypoint_has_saved_is_not_changed_unless_it_is_a_conversation(
    sagas: Countermand, desk: Desk
) -> None:
    @entrypoint(checkpointer=InMemorySaver())
    def chat(orders: list[str], previous: Any) -> Any:
        for order in orders:
            with suppress(ToolException):
                desk.book(order)
        return entrypoint.final(value=previous, save=[AIMessage("done", id="1"), len(orders)])

    graph = sagas.wrap(chat)
    with pytest.raises(SagaRolledBack):
        graph.invoke(["seat", "car"], THREAD)

    assert graph.invoke([], THREAD) == [AIMessage("done", id="1"), 2]
