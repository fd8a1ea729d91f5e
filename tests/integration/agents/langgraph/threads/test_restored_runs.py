"""Threads and conversations whose saga a restore has held."""

from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt
from temporalio.client import Client, WorkflowFailureError

from countermand import Countermand, KeepOpenMiddleware, SagaRolledBack, SagaState
from countermand.agents.chat.client import SessionClosed
from countermand.saga.audit.entries import CloseEntry, SagaAuditEntries
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.load import all_steps
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.records.sealing import append_closed
from countermand.saga.recovery.backup_restore import behind_their_records, hold_everything
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.send import decide
from countermand.testing import until
from tests.support.own_graphs import GO, NO_REDIS, THREAD, Desk, Obedient, chain, settings_for
from tests.support.sagas.resetting import reset, reset_points
from tests.support.servers.namespaces import new_namespace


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
        client = await sagas.client()
        graph = sagas.wrap(chain(book_flight, book_hotel, checkpointer=InMemorySaver()), on_interrupt="hold")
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
        accept = ResidualDecision(
            step_no=999, choice=ResidualAction.ACCEPT, by="grace", reason="it has booked the hotel"
        )
        await decide(client, refused.value.report.id, accept)
        with pytest.raises(SagaRolledBack):
            await graph.ainvoke(Command(resume=True), THREAD)
    assert (desk.made, desk.cancelled) == (["flight", "boat"], [])


async def _record_commit(client: Client, folder: Path, saga_id: str) -> None:
    """Write the record of a saga that is open in Temporal, as if it had committed after a backup."""
    now = datetime.now(UTC)
    steps = tuple(await all_steps(client, saga_id))
    closed = ClosedSaga(id=saga_id, state=SagaState.COMMITTED, steps=steps, started=now, decided=now)
    close = CloseEntry(seq=1, time=now, actor="executor", state=SagaState.COMMITTED)
    with closing(AuditLog.in_folder(folder)) as log:
        await append_closed(
            client, log, SagaAuditEntries(saga_id=saga_id, entries=(close,)), closed, task_queue="", build=""
        )


@pytest.mark.parametrize("is_restored", [True, False])
async def test_a_saga_that_was_reset_is_behind_only_a_record_from_after_the_reset(
    temporal_local: Client, tmp_path: Path, desk: Desk, is_restored: bool
) -> None:
    isolated = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(isolated)
    settings = settings_for(isolated, tmp_path).model_copy(update={"redis_url": NO_REDIS})

    def book_and_ask(_state: object) -> None:
        desk.book("flight")
        interrupt("Anything else?")

    with Countermand(desk.book, name="reset", settings=settings) as sagas:
        client = await sagas.client()
        graph = sagas.wrap(chain(book_and_ask, checkpointer=InMemorySaver()), on_interrupt="hold")
        saga_id = (await graph.ainvoke(GO, THREAD)).report.id
        if not is_restored:
            # An operator resets a saga that has closed.
            await _record_commit(client, tmp_path, saga_id)
        points, first_run = await reset_points(client, saga_id)
        new_run = await reset(client, saga_id, first_run, points[-1])
        if is_restored:
            await _record_commit(client, tmp_path, saga_id)

        async def is_listed() -> bool:
            listed = client.list_workflows("ExecutionStatus = 'Running' AND SagaState = 'open'")
            return [run.run_id async for run in listed] == [new_run]

        await until(is_listed)
        behind = await behind_their_records(client)
        saga = client.get_workflow_handle(saga_id)
        await saga.cancel()
        with suppress(WorkflowFailureError):
            await saga.result()

    assert (behind, desk.booked) == (([saga_id], ["flight"]) if is_restored else ([], []))
