"""``last=True`` revokes the last order, or nothing."""

import uuid
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from langgraph.types import interrupt

from countermand import Countermand, Principal, SagaRolledBack, Selection
from countermand.operations import NotRevocable
from tests.support.own_graphs import Desk, chain, simulated_settings


@pytest.mark.parametrize("unfinished", ["paused", "lost"])
@pytest.mark.parametrize(
    ("orders", "thread", "stays"),
    [
        ("ada:flight ada:unfinished", None, True),
        ("ada:flight ada:unfinished", "unfinished", True),
        ("ada:flight ada:unfinished", "flight", False),
        ("ada:unfinished ada:flight", None, False),
        ("ada:flight bob:unfinished", None, False),
    ],
)
def test_it_does_not_reach_past_an_unfinished_order_of_its_selection(
    desk: Desk, tmp_path: Path, *, unfinished: str, orders: str, thread: str | None, stays: bool
) -> None:
    def book(state: MessagesState) -> None:
        what = state["messages"][-1].text
        desk.book(unfinished if what == "unfinished" else what)
        if what == "unfinished":
            interrupt("Is this right?")

    ada = Principal(user="ada")
    selection = Selection(last=True, thread=thread) if thread else Selection(last=True)
    with Countermand(desk.book, name=uuid.uuid4().hex, settings=simulated_settings(tmp_path)) as sagas:
        for order in orders.split():
            user, what = order.split(":")
            config: Any = {"configurable": {"thread_id": what}}
            agent = sagas.wrap(chain(book, checkpointer=InMemorySaver()), principal=Principal(user=user))
            with suppress(SagaRolledBack):
                agent.invoke({"messages": [what]}, config)

        with pytest.raises(NotRevocable, match="still under way or needs attention") if stays else nullcontext():
            preview = sagas.preview_revoke(selection, by="ada", scope=ada)
            sagas.confirm_revoke(preview.id, by="ada", reason="undo that", scope=ada)

    assert ("flight" in desk.booked) == stays
