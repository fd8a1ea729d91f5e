"""Chats, blocks, reports, revoke and recovery, by a ``Countermand`` and by processes without its tools."""

import asyncio
import threading
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState
from temporalio.client import Client

from countermand import Call, Countermand, SagaRolledBack, compensable
from countermand.operations import revoke
from countermand.saga.recovery.revoking import revoked_among
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing import ScriptedModel, until
from countermand.testing.servers import DEADLINE
from tests.support.models.clerk import clerk_with
from tests.support.own_graphs import GO, THREAD, Desk, chain
from tests.support.sagas.segments import rolled_back

LENT: list[str] = []


def take_back(title: str) -> None:
    LENT.remove(title)


@compensable(undo=lambda call: take_back(call.args["title"]), refusals=())
def lend_title(title: str) -> str:
    """Lend a book."""
    LENT.append(title)
    return title


def lend_once(state: MessagesState) -> dict[str, Any]:
    if len(state["messages"]) == 1:
        lend_title("Dune")
    return {"messages": [AIMessage(" ".join(message.text for message in state["messages"][-2:]))]}


@pytest.fixture(autouse=True)
def _nothing_lent() -> None:
    LENT.clear()


async def test_a_chat_and_a_block_run_and_are_revoked_inside_a_running_loop(sagas: Countermand) -> None:
    model = ScriptedModel.calling("lend_title", {"title": "Dune"})
    clerk = clerk_with(lend_title, model=model)

    with Countermand(lend_title, name="library", settings=sagas.settings) as library:
        turn = library.chat(library.serve(clerk, name="clerk")).say("Dune, please")
        with library.transaction(idempotency_key="loan") as loan:
            lend_title("Emma")
        with library.transaction(idempotency_key="loan") as repeat:
            lend_title("Emma")
        assert repeat.report == loan.report == library.report(loan.id)
        assert (turn.text, LENT) == ("Done.", ["Dune", "Emma"])

        library.revoke(turn.saga.id, by="grace", reason="lent twice")

        assert (library.report(turn.saga.id).state, LENT) == ("compensated", ["Emma"])

    # Now no worker answers for it.
    cause = sagas.report(turn.saga.id).cause
    assert (cause and cause.message) == "lent twice"


async def test_a_thread_learns_that_an_operator_has_revoked_a_run(sagas: Countermand, temporal_local: Client) -> None:
    graph = sagas.wrap(chain(lend_once, checkpointer=InMemorySaver()))

    def run() -> tuple[str, str]:
        with sagas.transaction() as saga:
            return saga.id, graph.invoke(GO, THREAD)["messages"][-1].text

    (saga_id, _), _ = run(), run()
    await revoke(temporal_local, saga_id, by="grace", actor="operator:grace", reason="lent twice")
    await until(lambda: revoked_among(temporal_local, [saga_id]))

    assert LENT == []
    # The operator's reason is for the audit log. A model could repeat it to the customer.
    assert "was withdrawn. Undone: lend a book" in run()[1]
    *_, before_the_call, _ = graph.get_state_history(THREAD)
    with pytest.raises(SagaRolledBack, match="lent twice"), sagas.transaction():
        graph.invoke(None, before_the_call.config)


async def test_a_thread_follows_a_revocation_that_is_still_running(sagas: Countermand, temporal_local: Client) -> None:
    begun, may_end = threading.Event(), threading.Event()

    def take_back_slowly(call: Call) -> None:
        begun.set()
        may_end.wait(DEADLINE)
        take_back(call.args["title"])

    @compensable(undo=take_back_slowly, refusals=())
    def lend_far_away(title: str) -> str:
        LENT.append(title)
        return title

    def lend_first(state: MessagesState) -> dict[str, Any]:
        if len(state["messages"]) == 1:
            lend_far_away("Dune")
        return {}

    async with Countermand(lend_far_away, name="far-library", settings=sagas.settings) as library:
        graph = library.wrap(chain(lend_first, checkpointer=InMemorySaver()))

        async def before_the_next_message() -> str:
            *_, notice, _message, reply = (await graph.ainvoke(GO, THREAD))["messages"]
            # This graph gives no answer, so its reply is only the notice.
            assert reply.text == notice.text
            return notice.text

        report = library.report(await graph.ainvoke(GO, THREAD))
        assert report
        revoking = asyncio.create_task(asyncio.to_thread(library.revoke, report.id, by="grace", reason="lent twice"))
        try:
            assert await asyncio.to_thread(begun.wait, DEADLINE)
            await until(lambda: revoked_among(temporal_local, [report.id]))
            assert "Not undone yet: lend far away (Dune)" in await before_the_next_message()
            assert LENT == ["Dune"]
        finally:
            may_end.set()
            await revoking

        assert "Undone: lend far away (Dune). Reference" in await before_the_next_message()
        assert LENT == []


def test_a_conversation_learns_that_an_operator_has_revoked_a_turn(sagas: Countermand) -> None:
    chat = sagas.chat(sagas.serve(chain(lend_once), name="library"))

    sagas.revoke(chat.say("Dune").saga.id, by="grace", reason="lent twice")

    assert LENT == []
    assert "was withdrawn. Undone: lend a book" in chat.say("Do I have it?").text


async def test_a_janitor_without_its_tools_recovers_a_terminated_run(
    sagas: Countermand, temporal_local: Client
) -> None:
    async def run() -> None:
        async with sagas.transaction() as saga:
            lend_title("Dune")
            await temporal_local.get_workflow_handle(saga.id).terminate()

    with pytest.raises(SagaRolledBack) as raised:
        await run()
    saga_id = raised.value.report.id

    assert await recover(temporal_local, saga_id)
    await rolled_back(temporal_local, saga_id)

    assert (sagas.report(saga_id).state, LENT) == ("compensated", [])


def test_a_saga_refuses_a_namesake_with_another_undo(sagas: Countermand, desk: Desk) -> None:
    other = Desk()

    def book_at_both() -> None:
        with sagas.transaction():
            desk.book("flight")
            other.book("hotel")

    with pytest.raises(SagaRolledBack, match="two different tools"):
        book_at_both()

    assert (desk.booked, other.made) == ([], [])
