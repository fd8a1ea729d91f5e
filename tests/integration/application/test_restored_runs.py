# LangGraph's graphs and states are partly untyped.
# pyright: reportUnknownVariableType=false
"""Threads and conversations whose saga a restore has held."""

from datetime import timedelta
from pathlib import Path

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt
from temporalio.client import Client

from countermand import Countermand, KeepOpenMiddleware, SagaRolledBack, SagaState
from countermand.agents.conversation.client import SessionClosed
from countermand.saga.execution.residuals import Choice, Decision
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.residuals import decide
from countermand.saga.recovery.restore import hold_everything
from tests.support.own_graphs import GO, THREAD, Desk, Obedient, chain, settings_for
from tests.support.servers.namespaces import new_namespace


@pytest.mark.slow
async def test_neither_continues_a_held_saga(temporal_local: Client, tmp_path: Path, desk: Desk) -> None:
    isolated = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(isolated)
    settings = settings_for(isolated, tmp_path).model_copy(update={"redis_url": "redis://127.0.0.1:1"})

    def book_flight(_state: object) -> None:
        desk.book("flight")

    def book_hotel(_state: object) -> None:
        interrupt("Shall I?")
        desk.book("hotel")

    with Countermand(name="restored", settings=settings) as sagas:
        client, graph = await sagas.client(), sagas.wrap(chain(book_flight, book_hotel, checkpointer=InMemorySaver()))
        await graph.ainvoke(GO, THREAD)
        agent = create_agent(Obedient(script=[]), [desk.book], middleware=[KeepOpenMiddleware()])
        chat = sagas.chat(sagas.serve(sagas.wrap(agent, keep_open=timedelta(hours=1)), name="travel"))
        chat.say("book:boat")

        held = await hold_everything(client)

        with pytest.raises(SessionClosed):
            chat.say("book:boat")
        with pytest.raises(SagaRolledBack) as refused:
            await graph.ainvoke(Command(resume=True), THREAD)
        assert refused.value.report.state is SagaState.NEEDS_ATTENTION
        assert refused.value.report.id in held.sagas
        accept = Decision(step_no=999, choice=Choice.ACCEPT, by="grace", reason="it has booked the hotel")
        await decide(client, refused.value.report.id, accept)
        with pytest.raises(SagaRolledBack):
            await graph.ainvoke(Command(resume=True), THREAD)
    assert (desk.made, desk.cancelled) == (["flight", "boat"], [])
