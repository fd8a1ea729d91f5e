"""The record's database: its schema, searches, pages and counts."""

import asyncio
import os
from collections import Counter
from collections.abc import Generator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import cast

import pytest
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError
from temporalio.client import Client

from countermand import TenantScope, compensable
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.audit.database import SEALED_RECORDS, LogTables, WordRow, read_log
from countermand.saga.audit.entries import RevokeEntry
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import HEADS_FILE, LOG_FILE, AuditLog, read_heads
from countermand.saga.audit.receipt_checks import AuditFindingKind, check_records
from countermand.saga.audit.verify import verify
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.access import Scope
from countermand.saga.model.errors import AuditError
from countermand.saga.model.reports import SagaState
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, Principal, StepContext
from countermand.saga.records.encryption import envelope_of
from countermand.saga.records.sealing import prepare
from countermand.saga.records.search import SagaQuery, call_in_words, contents_of, effect_terms, result_in_words, term
from countermand.saga.records.store import SagaRecordStore
from countermand.saga.storage.database import writing
from countermand.saga.storage.rekeying import EncryptedColumns
from tests.support.audit.trails import Trail

NOW = datetime.now(UTC)
ACME, ADA = TenantScope(tenant="acme"), Principal(tenant="acme", user="ada")


@pytest.fixture
def log(tmp_path: Path) -> Generator[AuditLog]:
    create_development_key(tmp_path)
    with closing(AuditLog.in_folder(tmp_path)) as log:
        yield log


@pytest.fixture
def client(temporal_local: Client) -> Client:
    return Client(temporal_local.service_client, data_converter=data_converter(AesGcmCipher([os.urandom(32)])))


def booking(
    name: str, owner: Principal = ADA, *, tool: str = "book_flight", days_ago: int = 0, **changes: object
) -> ClosedSaga:
    call = StepContext(saga_id=name, step_no=1, key=f"{name}:1", principal=owner)
    step = RecordedStep(
        tool=tool, call=call, args={"city": "Paris"}, outcome=CallOutcome.DONE, result={"bookingId": f"bk_{name}"}
    )
    when = NOW - timedelta(days=days_ago)
    saga = ClosedSaga(id=name, state=SagaState.COMMITTED, steps=(step,), started=when, decided=when, task_queue="q")
    return saga.model_copy(update=changes)


async def records_with(client: Client, log: AuditLog, *sagas: ClosedSaga) -> SagaRecordStore:
    for saga in sagas:
        entry = RevokeEntry(seq=1, time=datetime.now(UTC), actor="user")
        log.append(saga.id, [entry], await prepare(client, saga))
    return SagaRecordStore(lambda: log.engine, log.trusted_keys, timedelta(days=180))


@pytest.mark.parametrize("is_indexed", [True, False], ids=["indexed", "as 0.6 wrote them"])
async def test_later_sagas_are_found_by_their_locks(client: Client, log: AuditLog, *, is_indexed: bool) -> None:
    sagas: dict[str, ClosedSaga] = {}
    for name, lock, days_ago in (("earlier", "a", 3), ("revoked", "a", 2), ("later", "a", 1), ("other", "b", 1)):
        saga = booking(name, days_ago=days_ago)
        step = saga.steps[0].model_copy(update={"call": saga.first_call.model_copy(update={"locks": (lock,)})})
        sagas[name] = saga.model_copy(update={"steps": (step,)})
        write = await prepare(client, sagas[name])
        entry = RevokeEntry(seq=1, time=NOW, actor="user")
        log.append(name, [entry], write if is_indexed else write._replace(terms=frozenset({term("id", name)})))
    records = await records_with(client, log)

    revoked = sagas["revoked"]
    found = await records.ended_after(client, revoked, effect_terms(revoked.steps[0], "q"))

    assert [saga_id for saga_id, _ in found] == ["later"]


def test_a_summary_shows_the_ids_of_a_call_that_has_nothing_else() -> None:
    step = booking("a").steps[0].model_copy(update={"args": {"flight_id": 3}})

    assert contents_of("a", SagaState.COMMITTED, [step], Toolset()).summary == "Book flight: 3"


def test_a_summary_masks_an_argument_by_its_name() -> None:
    step = booking("a").steps[0].model_copy(update={"args": {"new_password": "Sunflower42"}})

    assert contents_of("a", SagaState.COMMITTED, [step], Toolset()).summary == "Book flight: [secret left out]"


def test_a_declared_summary_masks_a_result_by_its_name() -> None:
    @compensable(undo=lambda _: None, summary="First password: {password}")
    def open_account() -> None: ...

    opened = {"tool": "open_account", "result": {"password": "Sunflower42"}}
    step = booking("a").steps[0].model_copy(update=opened)

    contents = contents_of("a", SagaState.COMMITTED, [step], Toolset(open_account))

    assert contents.summary == "First password: [secret left out]"


def test_a_summary_counts_the_calls_that_differ_only_in_their_ids() -> None:
    steps = [*booking("a").steps, *booking("b").steps]

    assert contents_of("a", SagaState.COMMITTED, steps, Toolset()).summary == "Book flight: Paris (2 calls)"


async def test_appends_that_wait_share_a_transaction_and_a_faulty_one_fails_alone(
    client: Client, log: AuditLog, tmp_path: Path
) -> None:
    entry = RevokeEntry(seq=1, time=NOW, actor="user")
    records = await records_with(client, log, booking("old"))
    revoked = booking("old", state=SagaState.COMPENSATED)
    closings = [await prepare(client, saga) for saga in (revoked, *(booking(f"new{no}") for no in range(20)))]
    faulty = (await prepare(client, booking("faulty")))._replace(body=cast("bytes", None))

    with writing(log.engine):
        # They queue up while this transaction has the lock. The last one repeats an earlier one.
        appends = [log.submit(closing.saga.id, [entry], closing) for closing in (*closings, closings[-1])]
        failing = log.submit("faulty", [entry], faulty)
    receipts = [append.result() for append in appends]

    assert isinstance(failing.exception(), IntegrityError)
    assert receipts[-1] == receipts[-2]
    heads = read_heads(tmp_path / HEADS_FILE)
    assert len(heads) <= 3
    with read_log(tmp_path / LOG_FILE) as reader:
        assert verify(reader, log.trusted_keys(), heads).findings == ()
    listed = await records.search(client, ACME, SagaQuery())
    assert Counter(line.state for line in listed) == {"committed": 20, "compensated": 1}
    assert await records.find(client, "new7") == booking("new7")


async def test_sagas_are_found_by_user_tool_state_date_and_provider_id(client: Client, log: AuditLog) -> None:
    records = await records_with(
        client,
        log,
        booking("a"),
        booking("b", Principal(tenant="acme", user="bob")),
        booking("c", tool="book_hotel", state=SagaState.COMPENSATED),
        booking("d", days_ago=3),
        booking("e", Principal(tenant="globex", user="ada")),
    )
    for scope, search, expected in (
        (ACME, SagaQuery(), "cbad"),
        (ADA, SagaQuery(), "cad"),
        (ACME, SagaQuery(user="bob"), "b"),
        (ADA, SagaQuery(user="bob"), ""),
        (ACME, SagaQuery(tool="book_flight"), "bad"),
        (ACME, SagaQuery(tool="book_flight", user="ada", since=NOW), "a"),
        (ACME, SagaQuery(state=SagaState.COMPENSATED), "c"),
        (ACME, SagaQuery(until=NOW), "d"),
        (ACME, SagaQuery(id="bk_b"), "b"),
        (ADA, SagaQuery(id="bk_b"), ""),
        (ACME, SagaQuery(id="bk_e"), ""),
        (ACME, SagaQuery(limit=2), "cb"),
        (ACME, SagaQuery(limit=2, after=NOW, after_id="b"), "ad"),
    ):
        assert "".join(line.id for line in await records.search(client, scope, search)) == expected, (scope, search)
    assert (await records.search(client, ADA, SagaQuery(id="a")))[0].summary == "Book flight: Paris"
    with log.engine.connect() as connection:
        stored = str([connection.execute(select(table)).all() for table in LogTables.metadata.sorted_tables])
    assert [secret for secret in ("Paris", "bk_a") if secret in stored] == []


def parcel(name: str, owner: Principal = ADA, *, to: str = "Zoë.Roth@example.com", **changes: object) -> ClosedSaga:
    saga = booking(name, owner, **changes)
    step = saga.steps[0].changed(args={"to": to, "password": "Sunflower42"}, result={"result": "Order 57123 is placed"})
    return saga.model_copy(update={"steps": (step,)})


async def names(records: SagaRecordStore, client: Client, scope: Scope | None, text: str) -> list[str]:
    return [line.id for line in await records.search(client, scope, SagaQuery(text=text))]


async def test_sagas_are_found_by_any_of_their_words_within_a_scope(client: Client, log: AuditLog) -> None:
    records = await records_with(
        client,
        log,
        parcel("monday-1f/line-7", days_ago=2),
        parcel("bobs", Principal(tenant="acme", user="bob"), to="roth@example.com", days_ago=1),
        parcel("foreign", Principal(tenant="globex", user="ada")),
    )
    for scope, text, expected in (
        (ACME, "#57123", ["bobs", "monday-1f/line-7"]),
        (ADA, "57123", ["monday-1f/line-7"]),
        (None, "57123 ada", ["foreign", "monday-1f/line-7"]),
        (ACME, "ZOË.ROTH@example.com", ["monday-1f/line-7"]),
        (ACME, "roth@example.com", ["bobs"]),
        (ACME, "roth", ["bobs", "monday-1f/line-7"]),
        (ACME, "bob", ["bobs"]),
        (ACME, "monday line-7", ["monday-1f/line-7"]),
        (ACME, "5712", []),
        (ACME, "Sunflower42", []),
        (ACME, "%", []),
    ):
        assert await names(records, client, scope, text) == expected, (scope, text)


async def test_words_are_keyed_survive_a_new_key_and_are_erased(client: Client, log: AuditLog, tmp_path: Path) -> None:
    def with_keys(*keys: bytes) -> Client:
        return Client(client.service_client, data_converter=data_converter(AesGcmCipher(keys)))

    def stored(log: AuditLog) -> set[int]:
        with log.engine.connect() as connection:
            return set(connection.scalars(select(WordRow.word)))

    old, new = os.urandom(32), os.urandom(32)
    records = await records_with(with_keys(old), log, parcel("a"))
    with pytest.raises(AuditError, match="needs the key"):
        await names(records, with_keys(new), ACME, "57123")
    await asyncio.gather(*(records.index_words(with_keys(old)) for _ in range(3)))
    (tmp_path / "other").mkdir()
    create_development_key(tmp_path / "other")
    with closing(AuditLog.in_folder(tmp_path / "other")) as other:
        await (await records_with(with_keys(old), other, parcel("a"))).index_words(with_keys(old))
        assert stored(log).isdisjoint(stored(other))

    list(EncryptedColumns(log.engine, SEALED_RECORDS).rekey(envelope_of(with_keys(new, old))))
    await records_with(with_keys(new), log, parcel("a", state=SagaState.COMPENSATED))
    assert await names(records, with_keys(new), ACME, "57123") == ["a"]

    await records.erase(ADA)
    assert stored(log) == set()


@pytest.mark.parametrize("has_index", [True, False])
async def test_a_search_names_a_record_that_it_cannot_decrypt_and_indexes_it_once_it_can(
    client: Client, log: AuditLog, caplog: pytest.LogCaptureFixture, *, has_index: bool
) -> None:
    def with_keys(*keys: bytes) -> Client:
        return Client(client.service_client, data_converter=data_converter(AesGcmCipher(keys)))

    usual, other = os.urandom(32), os.urandom(32)
    records = await records_with(with_keys(usual), log, parcel("first", days_ago=2))
    if has_index:
        await records.index_words(with_keys(usual))
    await records_with(with_keys(other), log, parcel("locked", days_ago=1))
    await records_with(with_keys(usual), log, parcel("last"))

    for _ in range(2):
        caplog.clear()
        assert await names(records, with_keys(usual), ACME, "57123") == ["last", "first"]
        assert "can't find saga locked" in caplog.text

    assert await names(records, with_keys(usual, other), ACME, "57123") == ["last", "locked", "first"]
    caplog.clear()
    await records.index_words(with_keys(usual))
    assert caplog.text == ""


def test_a_quantity_does_not_read_as_an_order_number() -> None:
    step = booking("a").steps[0].changed(args={"order": {"items": {"Fries": 1}}}, result={"status": "paid", "id": 7})

    assert (call_in_words(step, Toolset()), result_in_words(step)) == ("fries 1", "id 7, status paid")


@pytest.mark.parametrize("order", [1, -1])
async def test_the_later_closing_is_true_whichever_arrives_first(client: Client, log: AuditLog, order: int) -> None:
    closings = [booking("a", days_ago=1), booking("a", state=SagaState.COMPENSATED)]
    records = await records_with(client, log, *closings[::order])

    saga = await records.find(client, "a")
    assert saga is not None
    assert saga.state is SagaState.COMPENSATED
    assert [line.state for line in await records.search(client, ACME, SagaQuery())] == [SagaState.COMPENSATED]
    assert [line.id for line in await records.search(client, ACME, SagaQuery(ending=SagaState.COMPENSATED))] == ["a"]


async def test_a_record_gets_a_new_key_and_keeps_its_signature(client: Client, log: AuditLog) -> None:
    def with_keys(*keys: bytes) -> Client:
        return Client(client.service_client, data_converter=data_converter(AesGcmCipher(keys)))

    old, new = os.urandom(32), os.urandom(32)
    records = await records_with(with_keys(old), log, booking("a"))
    await records_with(client, log, booking("of an unknown key", Principal(tenant="acme")))
    columns = EncryptedColumns(log.engine, SEALED_RECORDS)
    with pytest.raises(AuditError, match="needs the key"):
        await records.find(with_keys(new), "a")

    batches = [*columns.rekey(envelope_of(with_keys(new, old)))]

    assert batches == [(1, 1), (1, 1)]
    assert columns.count_by_key()[AesGcmCipher([new]).key_ids[0]] == 2
    assert await records.find(with_keys(new), "a") == booking("a")
    with log.engine.connect() as connection:
        assert [*check_records(connection, log.trusted_keys())] == []


async def test_expired_and_erased_records_leave_no_row(client: Client, log: AuditLog, tmp_path: Path) -> None:
    records = await records_with(client, log, booking("old", days_ago=181), booking("new", days_ago=179))

    await records.delete_expired()
    assert await records.ids_of(ADA) == {"new"}
    await records.erase(ADA)
    with log.engine.connect() as connection:
        filled = [table.name for table in LogTables.metadata.sorted_tables if connection.execute(select(table)).all()]
    assert [name for name in filled if name.startswith("saga_")] == []
    assert Trail(tmp_path).verify().ok


async def test_a_saga_that_closes_again_after_its_erasure_verifies(
    client: Client, log: AuditLog, tmp_path: Path
) -> None:
    await (await records_with(client, log, booking("a"))).erase(ADA)
    records = await records_with(client, log, booking("a", state=SagaState.COMPENSATED))

    assert await records.find(client, "a") is not None
    assert Trail(tmp_path).verify().ok


@pytest.mark.parametrize(
    "edit",
    [
        "UPDATE saga_closings SET body = (SELECT body FROM saga_closings WHERE leaf = 2) WHERE leaf = 0",
        "UPDATE saga_closings SET line = 'text' WHERE leaf = 1",
        "UPDATE saga_closings SET decided = decided * 2 WHERE leaf = 0",
        "UPDATE saga_closings SET record = 1 WHERE leaf = 2",
        "INSERT INTO saga_closings SELECT -leaf - 1, record, 0, state, nonce, indexed, line, body FROM saga_closings",
        "DELETE FROM saga_closings WHERE leaf = 1",
        "DELETE FROM saga_closings WHERE leaf < 2",
        "UPDATE saga_records SET account = 'eve' WHERE saga = 'a'",
        "UPDATE saga_records SET state = 'committed' WHERE saga = 'a'",
        "UPDATE saga_records SET saga = 'a', execution = 'other' WHERE saga = 'b'",
        "UPDATE audit_receipts SET body = replace(body, '\"n\":2', '\"n\":3')",
    ],
)
async def test_an_edited_record_is_not_used_and_fails_verification(
    client: Client, log: AuditLog, tmp_path: Path, edit: str
) -> None:
    sagas = (booking("a", days_ago=1), booking("a", state=SagaState.COMPENSATED), booking("b"))
    records, trail = await records_with(client, log, *sagas), Trail(tmp_path)
    assert trail.verify().ok

    trail.tamper(edit)

    with pytest.raises(AuditError, match="audit verify"):
        await records.find(client, "a")
    assert (AuditFindingKind.RECORD_EDITED, "a") in {(found.kind, found.saga) for found in trail.verify().findings}
