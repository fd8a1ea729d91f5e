"""The list of orders and its searches with 100,000 closed sagas, against the same with 1,000.

Both databases are SQLite files with encrypted records, and are read in turn by the page's own function, which also asks
Temporal for the sagas under way. Each search returns the same number of orders from both. The target is a ratio of 2.

The overview of all orders, and the slowest search by words, are also timed with 100,000. The target is a second. Their
processor time, which is this process's, depends less on other load. ``index_s`` is what an upgrade takes once.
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
from countermand.saga.records.listing import search_sagas
from countermand.saga.records.money import MoneyKind
from countermand.saga.records.overview import read_overview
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
TYPED = ("guest500@example.com", "Paris", "Paris declined", short_reference("order-500"))
MONEY_TOOLS = {"charge": MoneyDeclaration("capture", "total"), **dict.fromkeys(f"book_{no}" for no in range(7))}


def order(number: int, total: int) -> ClosedSaga:
    name, when = f"order-{number}", NOW - SPAN * (1 - number / total)
    owner = Principal(user=f"user-{number % (total // 30)}")
    steps = tuple(
        RecordedStep(
            tool=tool,
            call=StepContext(saga_id=name, step_no=no, key=f"{name}:{no}", principal=owner),
            args={"city": "Paris", "guest": f"guest{number}@example.com"},
            outcome=CallOutcome.DONE,
            result={f"{kind}_id": f"{kind}_{number}", "total": {"amount": 100 + number, "currency": "usd"}},
            compensation=CompensationStatus.NONE if number % 11 else CompensationStatus.DONE,
        )
        for no, tool, kind in ((1, f"book_{number % 7}", "booking"), (2, "charge", "pay"))
    )
    saga = ClosedSaga(id=name, state=SagaState.COMMITTED, steps=steps, started=when, decided=when, task_queue="orders")
    saga = saga.model_copy(update={"money_tools": MONEY_TOOLS})
    if number % 11:
        return saga
    failed = FailedCall(f"send_{number % 7}", 3, "declined")
    cause = RollbackCause(kind=CauseKind.REFUSED, message=failed.message)
    ending = {"state": SagaState.COMPENSATED, "cause": cause, "failed_tool": failed.tool, "failed_calls": (failed,)}
    return saga.model_copy(update=ending)


async def client_with(total: int, temporal: Client, file: Path) -> Client:
    """A client whose record has this many sagas, which are not indexed yet."""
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


async def timed(read: Callable[[], Awaitable[object]], repeats: int = ROUNDS) -> tuple[float, float]:
    """The median seconds of a reading: on the clock, and of processor time."""
    times: list[tuple[float, float]] = []
    for _ in range(repeats):
        began, used = perf_counter(), process_time()
        await read()
        times.append((perf_counter() - began, process_time() - used))
    return median(clock for clock, _ in times), median(processor for _, processor in times)


async def in_seconds(client: Client) -> dict[str, float]:
    """Index a client's records, and time what the page reads of them."""
    scope = TenantScope()
    seconds = {"index": await timed(partial(records_of(client).index_words, client), repeats=1)}
    seconds["overview"] = await timed(partial(read_overview, client, scope))
    seconds["search"] = max([await timed(partial(find_sagas, client, scope, SagaQuery(text=text))) for text in TYPED])
    # No order owes anything, so this list looks at all of them.
    seconds["figure_list"] = await timed(partial(find_sagas, client, scope, SagaQuery(money=MoneyKind.OWED)))
    return {
        f"{name}_{unit}": value
        for name, pair in seconds.items()
        for unit, value in zip(("s", "cpu_s"), pair, strict=True)
    }


async def measure(total: int, folder: Path) -> dict[str, object]:
    async with temporal_local() as temporal:
        small = await client_with(SMALL, temporal, folder / "small.db")
        large = await client_with(total, temporal, folder / "large.db")
        await records_of(small).index_words(small)
        seconds = await in_seconds(large)
        times = {name: [await paired(small, large, search) for _ in range(ROUNDS)] for name, search in SEARCHES.items()}
    rounds = {f"{name}_ratio": [many / few for few, many in pairs] for name, pairs in times.items()}
    rounds["worst_ratio"] = max(rounds.values(), key=median)
    ratios = {name: median(values) for name, values in rounds.items()}
    return {"sagas": total, **seconds, "list_ms": median(many for _, many in times["list"]), **ratios, "rounds": rounds}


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
