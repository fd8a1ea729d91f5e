"""Appends to the audit log from four processes, with PostgreSQL behind a delay: one at a time, and in groups.

    python benchmarks/group_commit.py postgresql+psycopg://localhost:5432/an_empty_database

Each append has the entries and the record of an order. With one append in flight, a process has nothing to group, so
each append takes the log's lock by itself, as all appends did in 0.4.
"""

import argparse
import asyncio
import json
import multiprocessing
import tempfile
import time
import uuid
from concurrent.futures import ProcessPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import median

from audit import order as entries_of_order
from delaying_proxy import DelayingProxy
from keys import create_keys
from order_list import order as record_of_order

from countermand.saga.audit.database import read_log
from countermand.saga.audit.keys import KEYRING_FILE, read_keyring
from countermand.saga.audit.log import HEADS_FILE, AuditLog, read_heads
from countermand.saga.audit.verify import verify
from countermand.saga.records.statements import SagaRecordWrite

PROCESSES, IN_FLIGHT, ROUNDS, SECONDS = 4, 32, 3, 4.0


def append_for_a_while(folder: Path, database: str, in_flight: int) -> int:
    """Keep this many appends in flight, and return how many have ended in time."""
    saga = record_of_order(1, 30)
    ended = 0

    async def append_until(log: AuditLog, deadline: float) -> None:
        nonlocal ended
        while True:
            name = uuid.uuid4().hex
            terms = frozenset(uuid.uuid4().hex for _ in range(6))
            record = SagaRecordWrite(saga.model_copy(update={"id": name}), terms, bytes(300), bytes(1500), claims=())
            await asyncio.wrap_future(log.submit(name, entries_of_order(name), record))
            if time.time() > deadline:
                return
            ended += 1

    async def run(log: AuditLog) -> None:
        deadline = time.time() + SECONDS
        await asyncio.gather(*(append_until(log, deadline) for _ in range(in_flight)))

    with closing(AuditLog.in_folder(folder, database=database, salts=database)) as log:
        asyncio.run(run(log))
    return ended


async def measure(folder: Path, database: str, delay_ms: float) -> dict[str, object]:
    create_keys(folder)
    delayed = await DelayingProxy(delay_ms / 1000).start(database)

    with ProcessPoolExecutor(PROCESSES, multiprocessing.get_context("spawn")) as processes:

        async def per_second(in_flight: int) -> float:
            appending = [processes.submit(append_for_a_while, folder, delayed, in_flight) for _ in range(PROCESSES)]
            return sum(await asyncio.gather(*map(asyncio.wrap_future, appending))) / SECONDS

        await per_second(1)  # The processes start, and the first creates the tables.
        rounds = [(await per_second(1), await per_second(IN_FLIGHT)) for _ in range(ROUNDS)]

    with read_log(database) as log:
        verified = verify(log, read_keyring(folder / KEYRING_FILE), read_heads(folder / HEADS_FILE))
    if not verified.ok:
        raise SystemExit(f"the log does not verify: {verified.findings[0].message}")
    return {
        "single_per_s": median(single for single, _ in rounds),
        "grouped_per_s": median(grouped for _, grouped in rounds),
        "ratio": round(median(grouped / single for single, grouped in rounds), 1),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("database", metavar="URL", help="an empty PostgreSQL database")
    parser.add_argument("--delay-ms", type=float, default=2, help="what is added to each round trip")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), options.database, options.delay_ms))
    print(json.dumps(results) if options.json else "\n".join(f"{name:16} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
