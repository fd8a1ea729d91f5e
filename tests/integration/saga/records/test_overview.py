"""The overview adds up the facts of the records, and each of its figures lists the sagas that it has counted."""

import asyncio
import os
import uuid
from collections.abc import Generator
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from pydantic import BaseModel
from sqlalchemy import select
from temporalio.client import Client

from countermand import Money, TenantScope, compensable
from countermand.application.lists import as_listed, find_sagas
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.audit.database import SEALED_RECORDS, FactsRow, LogTables
from countermand.saga.audit.entries import RevokeEntry, SagaAuditEntries
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.runs import ClosedSaga, FailedCall, read_closed
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.ids import short_reference
from countermand.saga.model.reports import Residual, RollbackCause, SagaState
from countermand.saga.model.toolset import Toolset, ToolsetInterceptor
from countermand.saga.model.types import Principal, StepContext
from countermand.saga.records.encryption import envelope_of
from countermand.saga.records.overview import read_overview
from countermand.saga.records.sealing import append_closed, prepare
from countermand.saga.records.search import SagaFilters, SagaQuery
from countermand.saga.records.store import SagaRecordStore, records_of
from countermand.saga.storage.rekeying import EncryptedColumns
from tests.support.declarations import RAISES

pytestmark = pytest.mark.real_temporal

NOW = datetime.now(UTC)
KEY = os.urandom(32)
TENANT = f"shop-{uuid.uuid4().hex[:8]}"
SHOP = TenantScope(tenant=TENANT)
ADA, BOB = Principal(tenant=TENANT, user="ada"), Principal(tenant=TENANT, user="bob")


class Payment(BaseModel):
    total: Money


@compensable(undo=lambda _: None, money="capture", **RAISES)
def charge() -> Payment: ...


@compensable(undo=lambda _: None, **RAISES)
def quote_a_charge() -> Payment: ...


@dataclass
class Books:
    """One database, with the client of a worker, and that of a reader who lacks the tools."""

    log: AuditLog
    worker: Client
    reader: Client

    async def seal(self, *versions: ClosedSaga) -> None:
        for saga in versions:
            entries = SagaAuditEntries(saga_id=saga.id, entries=(entry(),))
            await append_closed(self.worker, self.log, entries, saga, task_queue="q", build="")

    async def seal_as_0_7(self, *versions: ClosedSaga) -> None:
        for saga in versions:
            self.log.append(
                saga.id, [entry()], await prepare(self.worker, saga.model_copy(update={"failed_calls": ()}))
            )

    async def listed(self, scope: Principal | TenantScope = SHOP, **search: object) -> list[str]:
        return sorted(
            saga.id for saga in (await find_sagas(self.reader, scope, SagaQuery.model_validate(search))).items
        )


@pytest.fixture
def books(temporal_local: Client, tmp_path: Path) -> Generator[Books]:
    create_development_key(tmp_path)
    converter = data_converter(AesGcmCipher([KEY]))
    with closing(AuditLog.in_folder(tmp_path)) as log:

        def client(tools: Toolset) -> Client:
            carried = [
                SagaRecordStore(lambda: log.engine, log.trusted_keys, timedelta(days=9)),
                ToolsetInterceptor(tools),
            ]
            service, namespace = temporal_local.service_client, temporal_local.namespace
            return Client(service, namespace=namespace, data_converter=converter, interceptors=carried)

        yield Books(log, client(Toolset(charge, quote_a_charge)), client(Toolset()))


def entry() -> RevokeEntry:
    return RevokeEntry(seq=1, time=datetime.now(UTC), actor="user")


def paid(name: str, owner: Principal = ADA, amount: str = "70.00 USD", *, days_ago: int = 0) -> ClosedSaga:
    steps = [
        RecordedStep(
            tool=tool,
            call=StepContext(saga_id=name, step_no=no, key=f"{name}:{no}", principal=owner),
            args={"host": f"{name}.example.dev"},
            outcome="done",
            result={"total": amount},
        )
        for no, tool in enumerate(("quote_a_charge", "charge"), start=1)
    ]
    when = NOW - timedelta(days=days_ago)
    return ClosedSaga(id=name, state=SagaState.COMMITTED, steps=steps, started=when, decided=when)


def failed_at_dns(name: str, owner: Principal = ADA, *, is_refunded: bool) -> list[ClosedSaga]:
    """The version of a saga's own workflow, and if its refund fails, that of the workflow which has taken over."""
    saga = paid(name, owner)
    message = f"register: {name}.example.dev is taken"
    call = saga.first_call.model_copy(update={"step_no": 3})
    dns = RecordedStep(tool="register", call=call, args=saga.steps[0].args, outcome="refused")
    undo = (
        {"compensation": "done"} if is_refunded else {"compensation": "failed", "message": "ToolRefused: bank closed"}
    )
    left = Residual(step_no=2, key="", tool="charge", message="refund failed: bank closed", status="failed")
    steps = [saga.steps[0].changed(compensation="done"), saga.steps[1].changed(**undo), dns]
    own = ClosedSaga.model_validate(
        {
            **dict(saga),
            "steps": [RecordedStep.model_validate(dict(step)) for step in steps],
            "state": "compensated" if is_refunded else "needs_attention",
            "cause": RollbackCause(kind="aborted", message=message),
            "residuals": () if is_refunded else (left,),
            "failed_tool": "register",
            "failed_calls": (FailedCall("register", 3, message),),
            "said": f"A server for {name}@mail.example",
        }
    )
    later = {"failed_tool": None, "failed_calls": (), "said": "", "decided": NOW + timedelta(seconds=1)}
    return [own] if is_refunded else [own, own.model_copy(update=later)]


def night() -> list[ClosedSaga]:
    return [
        paid("fine", BOB, "500 JPY"),
        paid("old", days_ago=3),
        *failed_at_dns("undone", is_refunded=True),
        *failed_at_dns("stuck", is_refunded=False),
        # The later workflow may be the first to seal.
        *reversed(failed_at_dns("overtaken", BOB, is_refunded=False)),
    ]


@pytest.mark.parametrize("release", ["today", "0.7"])
async def test_each_figure_counts_the_sagas_that_it_lists(books: Books, release: str) -> None:
    await (books.seal if release == "today" else books.seal_as_0_7)(*night())

    overview = await read_overview(books.worker, SHOP)

    endings = {ending: sagas for ending, sagas in overview.endings.items() if sagas}
    assert endings == {"committed": 2, "compensated": 1, "needs_attention": 2}
    assert overview.money == {
        "taken": {"jpy": 500, "usd": 28_000},
        "held": {},
        "returned": {"usd": 7_000},
        "owed": {"usd": 14_000},
        "in_doubt": {},
    }
    assert (overview.unknown, overview.uncounted) == (0, 0)
    dns, refund = overview.failures
    assert (dns.of, dns.tool, dns.sagas) == ("call", "register", 3)
    assert (refund.of, refund.tool, refund.message, refund.sagas) == ("undo", "charge", "bank closed", 2)

    assert await books.listed(failure=dns.id) == ["overtaken", "stuck", "undone"]
    assert await books.listed(failure=refund.id) == await books.listed(money="owed") == ["overtaken", "stuck"]
    assert await books.listed(money="returned") == await books.listed(ending="compensated") == ["undone"]
    recent = await read_overview(books.worker, SHOP, SagaFilters(since=NOW - timedelta(days=1)))
    assert (recent.endings["committed"], recent.money["taken"]["usd"]) == (1, 21_000)


async def test_facts_are_written_with_the_record_and_need_no_tools(books: Books) -> None:
    await books.seal(*night())
    with books.log.engine.connect() as connection:
        assert len(connection.execute(select(FactsRow.record)).all()) == 5

    assert await read_overview(books.reader, SHOP) == await read_overview(books.worker, SHOP)


async def test_versions_that_are_sealed_at_once_both_count(books: Books) -> None:
    await asyncio.gather(*map(books.seal, failed_at_dns("stuck", is_refunded=False)))

    overview = await read_overview(books.reader, SHOP)

    assert ([cause.tool for cause in overview.failures], overview.money["owed"]) == (
        ["register", "charge"],
        {"usd": 7_000},
    )


async def test_the_money_of_an_old_record_is_unknown_until_a_process_has_its_tools(books: Books) -> None:
    await books.seal_as_0_7(paid("old"))

    blind = await read_overview(books.reader, SHOP)
    assert (blind.unknown, blind.money["taken"], await books.listed(money="unknown")) == (1, {}, ["old"])

    await records_of(books.worker).index_words(books.worker)
    informed = await read_overview(books.reader, SHOP)
    assert (informed.unknown, informed.money["taken"]) == (0, {"usd": 7_000})


async def test_a_user_and_a_tenant_get_only_their_own_figures(books: Books) -> None:
    await books.seal(*night(), paid("foreign", Principal(tenant="globex", user="bob")))

    bobs = await read_overview(books.reader, BOB)

    assert (bobs.money["taken"], [cause.sagas for cause in bobs.failures]) == ({"jpy": 500, "usd": 7_000}, [1, 1])
    assert await books.listed(BOB, money="owed") == await books.listed(BOB, text="taken") == ["overtaken"]
    assert await books.listed(BOB, text=short_reference("stuck")) == []
    assert sum((await read_overview(books.reader, SHOP)).endings.values()) == 5


async def test_a_row_says_who_ordered_what_failed_last_and_what_is_owed(books: Books) -> None:
    await books.seal(*failed_at_dns("stuck", is_refunded=False))

    (row,) = map(as_listed, (await find_sagas(books.reader, SHOP, SagaQuery())).items)

    assert (row["user"], row["said"], row["failure"]["message"]) == (
        "ada",
        "A server for stuck@mail.example",
        "bank closed",
    )
    assert row["amounts"]["owed"] == {"usd": 7_000}


async def test_a_saga_is_found_by_its_request_its_causes_and_its_reference(books: Books) -> None:
    await books.seal(*night())
    reference = short_reference("fine")

    assert await books.listed(text="undone@mail.example") == ["undone"]
    assert await books.listed(text="bank closed") == ["overtaken", "stuck"]
    for typed in (reference, reference.replace("-", ""), reference.replace("-", " ")):
        assert await books.listed(text=typed) == ["fine"]
    assert await books.listed(text=reference[:4]) == []


async def test_an_empty_record_is_listed_and_is_no_order_to_undo(books: Books) -> None:
    saga = paid("monday/line-7")
    await books.seal(saga.model_copy(update={"steps": (), "origin": saga.first_call, "said": "What do you sell?"}))

    assert await books.listed(text="sell") == await books.listed(batch="monday", ending="no_effect") == [saga.id]
    assert await books.listed(ending="committed") == []
    records = records_of(books.reader)
    assert await read_closed(books.reader, saga.id) is None
    assert (await records.revocable_ids(()), await records.ids_in_batch("monday")) == (set(), set())


async def test_the_facts_and_the_key_of_the_index_get_a_new_payload_key(books: Books) -> None:
    await books.seal(*night())
    await records_of(books.reader).index_words(books.reader)
    new = os.urandom(32)
    both = Client(books.reader.service_client, data_converter=data_converter(AesGcmCipher([new, KEY])))
    columns = EncryptedColumns(books.log.engine, SEALED_RECORDS)

    list(columns.rekey(envelope_of(both)))

    assert columns.count_by_key().keys() == {AesGcmCipher([new]).key_ids[0]}


async def test_no_word_is_stored_in_plain_text_and_an_erasure_leaves_no_fact(books: Books) -> None:
    def stored() -> dict[str, list[object]]:
        with books.log.engine.connect() as connection:
            return {table.name: connection.execute(select(table)).all() for table in LogTables.metadata.sorted_tables}

    await books.seal(*failed_at_dns("stuck", is_refunded=False))
    assert await books.listed(text="server") == ["stuck"]
    assert [word for word in ("bank closed", "is taken", "mail.example") if word in str(stored())] == []

    await records_of(books.reader).erase(ADA)

    assert [name for name, rows in stored().items() if rows and name.startswith("saga_")] == []
