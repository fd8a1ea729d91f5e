"""The overview and the search with 100,000 closed sagas, in seconds. The target for each is one.

The database is a SQLite file with a payload key, and is read by the page's own functions, which also ask Temporal for
the sagas under way. The newest 1,000 orders are written and indexed as an upgrade finds them, and ``index`` is the time
for those. The others are copies of their rows, with earlier times and other rare words: no reading decrypts those.

Each figure is a median, on the clock and as this process's processor time, which depends less on other load.
"""

import argparse
import asyncio
import json
import os
import tempfile
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from statistics import median
from time import perf_counter, process_time

from sqlalchemy import Connection, text
from temporalio.client import Client

from countermand import TenantScope
from countermand.application.lists import find_sagas
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.audit.database import LOG_SCHEMA
from countermand.saga.audit.keys import Keyring
from countermand.saga.history.runs import ClosedSaga, FailedCall, MoneyDeclaration
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.ids import short_reference
from countermand.saga.model.reports import CauseKind, CompensationStatus, RollbackCause, SagaState
from countermand.saga.model.types import CallOutcome, Principal, StepContext
from countermand.saga.records.money import MoneyKind
from countermand.saga.records.overview import read_overview
from countermand.saga.records.sealing import prepare
from countermand.saga.records.search import SagaFilters, SagaQuery
from countermand.saga.records.statements import SagaRecordWrite
from countermand.saga.records.store import SagaRecordStore, records_of
from countermand.saga.storage.database import open_database, truncate_journal, writing
from countermand.testing.servers import temporal_local

WRITTEN, REPEATS = 1_000, 5
NOW, SPAN = datetime.now(UTC), timedelta(hours=40)
TYPED = ("guest500@example.com", "Paris", "Paris declined", short_reference("order-500"))
TOOLS = {"book": None, "charge": MoneyDeclaration("capture", "total")}

COPIES = {
    "saga_records": "id - by, saga || '-' || n, execution, tenant, account, state, failed_tool, started - ago, "
    "decided - ago",
    "saga_closings": "leaf - by, record - by, decided - ago, state, nonce, indexed, line, body",
    "saga_facts": "record - by, leaf - by, ending, lacks_tool, facts",
    "saga_amounts": "record - by, kind, currency, amount",
    "saga_failures": "record - by, failure, part",
    "saga_words": "record - by, CASE WHEN word IN common THEN word ELSE word + n END, started - ago",
}


def order(number: int) -> ClosedSaga:
    """A paid booking. Every eleventh has failed at one of seven tools, and is refunded."""
    name, when, has_failed = f"order-{number}", NOW - SPAN * (1 - number / WRITTEN), number % 11 == 0
    steps = tuple(
        RecordedStep(
            tool=tool,
            call=StepContext(saga_id=name, step_no=no, key=f"{name}:{no}", principal=Principal(user=f"user-{number}")),
            args={"city": "Paris", "guest": f"guest{number}@example.com"},
            outcome=CallOutcome.DONE,
            result={"id": f"{tool}_{number}", "total": {"amount": 100 + number, "currency": "usd"}},
            compensation=CompensationStatus.DONE if has_failed else CompensationStatus.NONE,
        )
        for no, tool in enumerate(TOOLS, start=1)
    )
    saga = ClosedSaga(id=name, state=SagaState.COMMITTED, steps=steps, started=when, decided=when, money_tools=TOOLS)
    failed = FailedCall(f"send_{number % 7}", 3, "declined")
    cause = RollbackCause(kind=CauseKind.REFUSED, message=failed.message)
    ending = {"state": SagaState.COMPENSATED, "cause": cause, "failed_tool": failed.tool, "failed_calls": (failed,)}
    return saga.model_copy(update=ending) if has_failed else saga


def add_copies(copies: int, connection: Connection) -> None:
    """Copy the rows that the readings scan, each time to an earlier period."""
    ago = SPAN // timedelta(microseconds=1)
    tables = (
        f"WITH RECURSIVE copies(n, by, ago) AS (SELECT 1, {WRITTEN}, {ago} UNION ALL "  # noqa: S608 - our own numbers
        f"SELECT n + 1, by + {WRITTEN}, ago + {ago} FROM copies WHERE n < {copies}), "
        "common AS MATERIALIZED (SELECT word FROM saga_words GROUP BY word HAVING count(*) > 10)"
    )
    for table, columns in COPIES.items():
        connection.execute(text(f"{tables} INSERT INTO {table} SELECT {columns} FROM copies CROSS JOIN {table}"))  # noqa: S608


async def timed(read: Callable[[], Awaitable[object]], repeats: int = REPEATS) -> tuple[float, float]:
    """The median seconds of a reading: on the clock, and of processor time."""
    times: list[tuple[float, float]] = []
    for _ in range(repeats):
        began, used = perf_counter(), process_time()
        await read()
        times.append((perf_counter() - began, process_time() - used))
        # Back to back, the readings would wait for their share of Temporal's lists.
        await asyncio.sleep(0.5)
    return median(clock for clock, _ in times), median(processor for _, processor in times)


async def measure(total: int, file: Path) -> dict[str, tuple[float, float]]:
    engine = open_database(file, LOG_SCHEMA, create=True)
    scope = TenantScope()
    async with temporal_local() as temporal:
        client = Client(
            temporal.service_client,
            data_converter=data_converter(AesGcmCipher([os.urandom(32)])),
            interceptors=[SagaRecordStore(lambda: engine, Keyring, timedelta(days=180))],
        )
        with writing(engine) as connection:
            SagaRecordWrite.write_all({no: await prepare(client, order(no)) for no in range(WRITTEN)}, connection)
        seconds = {"index": await timed(partial(records_of(client).index_words, client), repeats=1)}
        with writing(engine) as connection:
            add_copies(total // WRITTEN - 1, connection)
        truncate_journal(engine)
        if (counted := sum((await read_overview(client, scope)).endings.values())) != total:
            raise RuntimeError(f"the overview counts {counted:,} of {total:,} orders")

        last_night = SagaFilters(since=NOW - timedelta(hours=12))
        searches = [await timed(partial(find_sagas, client, scope, SagaQuery(text=typed))) for typed in TYPED]
        return seconds | {
            "overview": await timed(partial(read_overview, client, scope)),
            "overview_of_a_night": await timed(partial(read_overview, client, scope, last_night)),
            "slowest_search": max(searches),
            # No order owes anything, so this list looks at all of them.
            "orders_of_a_figure": await timed(partial(find_sagas, client, scope, SagaQuery(money=MoneyKind.OWED))),
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="use 10,000 sagas")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        seconds = asyncio.run(measure(10_000 if options.quick else 100_000, Path(folder) / "audit.db"))
    lines = (f"{name:22}{clock:8.3f} s{processor:8.3f} s of processor" for name, (clock, processor) in seconds.items())
    print(json.dumps(seconds) if options.json else "\n".join(lines))


if __name__ == "__main__":
    main()
