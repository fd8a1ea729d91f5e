"""The record's database: its schema, searches, pages and counts."""

import os
from collections.abc import Generator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from sqlalchemy import Engine, select
from temporalio.client import Client

from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcm
from countermand.saga.audit.database import LogTables, open_database, writing
from countermand.saga.history.closed import ClosedSaga
from countermand.saga.history.steps import RecordedStep
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import Outcome, Principal, StepContext
from countermand.saga.records.lines import Search
from countermand.saga.records.statements import write
from countermand.saga.records.store import Records, prepare

NOW = datetime.now(UTC)
ACME, ADA = Principal(tenant="acme"), Principal(tenant="acme", user="ada")


@pytest.fixture
def engine(tmp_path: Path) -> Generator[Engine]:
    engine = open_database(tmp_path / "audit.db", LogTables, create=True)
    yield engine
    engine.dispose()


@pytest.fixture
def client(temporal_local: Client) -> Client:
    return Client(temporal_local.service_client, data_converter=data_converter(AesGcm([os.urandom(32)])))


def booking(
    name: str, owner: Principal = ADA, *, tool: str = "book_flight", days_ago: int = 0, **changes: object
) -> ClosedSaga:
    call = StepContext(saga_id=name, step_no=1, key=f"{name}:1", principal=owner)
    step = RecordedStep(
        tool=tool, call=call, args={"city": "Paris"}, outcome=Outcome.DONE, result={"bookingId": f"bk_{name}"}
    )
    when = NOW - timedelta(days=days_ago)
    saga = ClosedSaga(id=name, state=SagaState.COMMITTED, steps=(step,), started=when, decided=when, task_queue="q")
    return saga.model_copy(update=changes)


async def records_with(client: Client, engine: Engine, *sagas: ClosedSaga) -> Records:
    for saga in sagas:
        closing = await prepare(client, saga)
        with writing(engine) as connection:
            write(closing, connection)
    return Records(lambda: engine, timedelta(days=180))


async def test_sagas_are_found_by_user_tool_state_date_and_provider_id(client: Client, engine: Engine) -> None:
    records = await records_with(
        client,
        engine,
        booking("a"),
        booking("b", Principal(tenant="acme", user="bob")),
        booking("c", tool="book_hotel", state=SagaState.COMPENSATED),
        booking("d", days_ago=3),
        booking("e", Principal(tenant="globex", user="ada")),
    )
    for scope, search, expected in (
        (ACME, Search(), "cbad"),
        (ADA, Search(), "cad"),
        (ACME, Search(user="bob"), "b"),
        (ADA, Search(user="bob"), ""),
        (ACME, Search(tool="book_flight"), "bad"),
        (ACME, Search(tool="book_flight", user="ada", since=NOW), "a"),
        (ACME, Search(state=SagaState.COMPENSATED), "c"),
        (ACME, Search(until=NOW), "d"),
        (ACME, Search(id="bk_b"), "b"),
        (ADA, Search(id="bk_b"), ""),
        (ACME, Search(id="bk_e"), ""),
        (ACME, Search(limit=2), "cb"),
        (ACME, Search(limit=2, after=NOW, after_id="b"), "ad"),
    ):
        assert "".join(line.id for line in await records.search(client, scope, search)) == expected, (scope, search)
    assert (await records.search(client, ADA, Search(id="a")))[0].summary == "Book flight: Paris"
    assert [sum(count.sagas for count in await records.counts(scope)) for scope in (ACME, ADA)] == [4, 3]
    with engine.connect() as connection:
        stored = str([connection.execute(select(table)).all() for table in LogTables.metadata.sorted_tables])
    assert [secret for secret in ("Paris", "bk_a") if secret in stored] == []


@pytest.mark.parametrize("order", [1, -1])
async def test_the_later_closing_is_true_whichever_arrives_first(client: Client, engine: Engine, order: int) -> None:
    closings = [booking("a", days_ago=1), booking("a", state=SagaState.COMPENSATED)]
    records = await records_with(client, engine, *closings[::order])

    saga = await records.find(client, "a")
    assert saga is not None
    assert saga.state is SagaState.COMPENSATED
    assert [line.state for line in await records.search(client, ACME, Search())] == [SagaState.COMPENSATED]
    assert [(count.state, count.sagas) for count in await records.counts(ACME)] == [(SagaState.COMPENSATED, 1)]


async def test_expired_and_erased_records_leave_no_row(client: Client, engine: Engine) -> None:
    records = await records_with(client, engine, booking("old", days_ago=181), booking("new", days_ago=179))

    await records.delete_expired()
    assert await records.ids_of(ADA) == {"new"}
    await records.erase(ADA)
    with engine.connect() as connection:
        assert [table.name for table in LogTables.metadata.sorted_tables if connection.scalar(select(table))] == []
