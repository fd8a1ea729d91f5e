"""The list of orders and its searches with 100,000 closed sagas, against the same with 1,000.

Both databases are SQLite files with encrypted records, and are read in turn by the page's own function, which also asks
Temporal for the sagas under way. Each search returns the same number of orders from both. The target is a ratio of 2.
"""

import argparse
import asyncio
import json
import os
import tempfile
from datetime import UTC, datetime, timedelta
from pathlib import Path
from statistics import median
from time import perf_counter

from temporalio.client import Client

from countermand import TenantScope
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.audit.database import LOG_SCHEMA
from countermand.saga.audit.keys import Keyring
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import CallOutcome, Principal, StepContext
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.sealing import prepare
from countermand.saga.records.search import SagaQuery
from countermand.saga.records.statements import SagaRecordWrite
from countermand.saga.records.store import SagaRecordStore, records_of
from countermand.saga.storage.database import open_database, writing
from countermand.testing.servers import temporal_local

SMALL, ROUNDS, REPEATS = 1_000, 5, 10
NOW, SPAN = datetime.now(UTC), timedelta(days=170)
SEARCHES = {
    "list": SagaQuery(),
    "late_page": SagaQuery(after=NOW - SPAN * 0.9),
    "user": SagaQuery(user="user-7"),
    "tool": SagaQuery(tool="book_3"),
    "state": SagaQuery(state=SagaState.COMPENSATED),
    "dates": SagaQuery(since=NOW - SPAN / 2, until=NOW - SPAN / 4),
    "provider_id": SagaQuery(id="pay_500"),
    "provider_id_and_state": SagaQuery(id="pay_500", state=SagaState.COMMITTED),
    "tool_and_state": SagaQuery(tool="charge", state=SagaState.COMPENSATED),
    "address": SagaQuery(text="guest500@example.com"),
    "common_word": SagaQuery(text="Paris"),
    "common_and_rare_word": SagaQuery(text="Paris guest500"),
    "no_match": SagaQuery(tool="unknown"),
}


def order(number: int, total: int) -> ClosedSaga:
    name, when = f"order-{number}", NOW - SPAN * (1 - number / total)
    owner = Principal(user=f"user-{number % (total // 30)}")
    steps = tuple(
        RecordedStep(
            tool=tool,
            call=StepContext(saga_id=name, step_no=no, key=f"{name}:{no}", principal=owner),
            args={"city": "Paris", "guest": f"guest{number}@example.com"},
            outcome=CallOutcome.DONE,
            result={f"{kind}_id": f"{kind}_{number}"},
        )
        for no, tool, kind in ((1, f"book_{number % 7}", "booking"), (2, "charge", "pay"))
    )
    state = SagaState.COMMITTED if number % 11 else SagaState.COMPENSATED
    return ClosedSaga(id=name, state=state, steps=steps, started=when, decided=when, task_queue="orders")


async def client_with(total: int, temporal: Client, file: Path) -> Client:
    """A client whose record has this many sagas, written as workers write them."""
    engine = open_database(file, LOG_SCHEMA, create=True)
    client = Client(
        temporal.service_client,
        data_converter=data_converter(AesGcmCipher([os.urandom(32)])),
        interceptors=[SagaRecordStore(lambda: engine, Keyring, timedelta(days=180))],
    )
    with writing(engine) as connection:
        for first in range(0, total, SMALL):
            numbers = range(first, first + SMALL)
            SagaRecordWrite.write_all({no: await prepare(client, order(no, total)) for no in numbers}, connection)
    await records_of(client).index_words(client)
    return client


async def paired(small: Client, large: Client, search: SagaQuery) -> tuple[float, float]:
    """The median milliseconds of a search in each database."""
    times: dict[Client, list[float]] = {small: [], large: []}
    lengths: set[int] = set()
    for client in (small, large) * REPEATS:
        began = perf_counter()
        lengths.add(len(await search_sagas(client, TenantScope(), search)))
        times[client].append(1000 * (perf_counter() - began))
    if len(lengths) > 1:
        raise RuntimeError(f"{search} returns {lengths} orders: the times are not comparable")
    return median(times[small]), median(times[large])


async def measure(total: int, folder: Path) -> dict[str, object]:
    async with temporal_local() as temporal:
        small = await client_with(SMALL, temporal, folder / "small.db")
        large = await client_with(total, temporal, folder / "large.db")
        times = {name: [await paired(small, large, search) for _ in range(ROUNDS)] for name, search in SEARCHES.items()}
    rounds = {f"{name}_ratio": [many / few for few, many in pairs] for name, pairs in times.items()}
    rounds["worst_ratio"] = max(rounds.values(), key=median)
    ratios = {name: median(values) for name, values in rounds.items()}
    return {"sagas": total, "list_ms": median(many for _, many in times["list"]), **ratios, "rounds": rounds}


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="compare with 10,000 sagas")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        figures = asyncio.run(measure(10_000 if options.quick else 100_000, Path(folder)))
    lines = (f"{name:30}{value:>12,.2f}" for name, value in figures.items() if name != "rounds")
    print(json.dumps(figures) if options.json else "\n".join(lines))


if __name__ == "__main__":
    main()
