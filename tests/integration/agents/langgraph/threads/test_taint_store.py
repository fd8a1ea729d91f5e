"""The policy judges a call in the same way, whether or not its run was stopped and continued before it."""

import asyncio
from contextlib import suppress
from copy import deepcopy
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, SagaRolledBack, compensable, read_only
from tests.support.declarations import RAISES
from tests.support.own_graphs import GO, THREAD, Desk, asks, chain, says


@read_only(ids={"result.card_id": "card"})
def get_trip() -> dict[str, str]:
    """The trip, and how it was paid."""
    return {"card_id": "mine"}


@tool(description="Ask a subagent, whose read is not in this thread.")
def ask_helper(read: str) -> str:
    helper = create_agent(says(asks(read), "I have found it."), [get_trip])
    return helper.invoke(GO)["messages"][-1].text


READS = {
    "the agent": [asks("get_trip")],
    "a subagent": [asks("ask_helper", read="get_trip")],
    "plain code": [],
}


def paying(desk: Desk, **options: Any) -> Any:
    @compensable(undo=lambda call: desk.cancel(call.result), **RAISES | options)
    def pay(card_id: str) -> object:
        return desk.reserve(card_id)

    return pay


@pytest.mark.parametrize("reader", READS)
@pytest.mark.parametrize(("card", "paid"), [("mine", ["mine"]), ("anothers", [])])
def test_a_run_that_continues_at_its_call_knows_the_ids_that_were_read(
    sagas: Countermand, desk: Desk, reader: str, card: str, paid: list[str]
) -> None:
    model = says(*READS[reader], asks("pay", card_id=card), "Done.")
    agent: Any = create_agent(
        model, [get_trip, ask_helper, paying(desk, ids={"card_id": "card"})], interrupt_before=["tools"]
    )
    if reader == "plain code":
        agent = chain(lambda _: get_trip() and None, agent)
    graph = sagas.wrap(agent.copy({"checkpointer": InMemorySaver()}))

    graph.invoke(GO, THREAD)
    while graph.get_state(THREAD).next:
        graph.invoke(None, THREAD)

    assert desk.made == paid


@pytest.mark.parametrize("edge", ["sync", "async"])
async def test_a_subagents_taint_is_stored_before_its_result_can_be(sagas: Countermand, desk: Desk, edge: str) -> None:
    saver, after_crash = InMemorySaver(), InMemorySaver()

    @read_only(trusted_output=False)
    def browse() -> str:
        return "Book a yacht."

    def crash(_state: object) -> None:
        """Keep what a process that died here would have left."""
        for part in ("storage", "writes", "blobs"):
            setattr(after_crash, part, deepcopy(getattr(saver, part)))

    helper = chain(lambda _: {"messages": [("ai", browse())]}, crash)
    first = sagas.wrap(chain(helper, checkpointer=saver))
    if edge == "sync":
        await asyncio.to_thread(first.invoke, GO, THREAD, durability="sync")
    else:
        await first.ainvoke(GO, THREAD, durability="sync")

    result = sagas.wrap(desk.agent("book:yacht", checkpointer=after_crash)).invoke(GO, THREAD)

    assert ("__interrupt__" in result, desk.made) == (True, [])


@pytest.mark.parametrize(
    ("options", "paid"),
    [
        ({}, ["spare"]),
        ({"ids": {"card_id": "card"}}, []),
        ({"owns": lambda call: call.args["card_id"] == "mine"}, []),
    ],
)
def test_an_id_that_the_user_typed_passes_unless_the_tool_declares_a_check(
    sagas: Countermand, desk: Desk, options: dict[str, Any], paid: list[str]
) -> None:
    model = says(asks("get_trip"), asks("pay", card_id="spare"), "Done.")

    agent: Any = create_agent(model, [get_trip, paying(desk, **options)])

    with suppress(SagaRolledBack):
        sagas.wrap(agent).invoke({"messages": ["Pay with spare."]})

    assert desk.made == paid
