"""What limits a cluster: the load of one saga on Temporal, and the rate of each part that sagas share.

The saga is a run of the graph of ``own_graph.py``. Each part gets its real requests, from 8 clients at once.
"""

import argparse
import asyncio
import json
import tempfile
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from own_graph import application, timed
from own_graph_app import MIX, START_STATE, book, build, think, tools_node, undo_booking
from temporalio.api.enums.v1 import EventType
from temporalio.client import Client, WorkflowHistory

from countermand import Limit, Money, compensable
from countermand.saga.audit.entries import SagaAuditEntries
from countermand.saga.audit.log import AuditLog
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.locks.messages import LockRelease, LockRequest
from countermand.saga.locks.table import LockTable
from countermand.saga.model.default_timeouts import APPEND
from countermand.saga.model.policy import ReserveLimit
from countermand.saga.model.types import StepContext
from countermand.saga.records.reservations import LimitReservation
from countermand.saga.records.sealing import prepare
from countermand.saga.records.shared_database import SharedDatabase

CLIENTS = 8

ACTIONS = {
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_STARTED: "starts",
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_UPDATE_ACCEPTED: "updates",
    EventType.EVENT_TYPE_WORKFLOW_EXECUTION_SIGNALED: "signals",
    EventType.EVENT_TYPE_ACTIVITY_TASK_SCHEDULED: "activities",
    EventType.EVENT_TYPE_TIMER_STARTED: "timers",
    EventType.EVENT_TYPE_UPSERT_WORKFLOW_SEARCH_ATTRIBUTES: "upserts",
}


def load_of(history: WorkflowHistory) -> dict[str, int]:
    actions = Counter(ACTIONS[event.event_type] for event in history.events if event.event_type in ACTIONS)
    size = sum(event.ByteSize() for event in history.events)
    return {"actions": actions.total(), **actions, "events": len(history.events), "bytes": size}


async def per_second(request: Callable[[int], Awaitable[object]], times: int) -> float:
    left = iter(range(times))

    async def client() -> None:
        for number in left:
            await request(number)

    return round(1000 * times / await timed(lambda: asyncio.gather(*(client() for _ in range(CLIENTS)))), 1)


async def appends(client: Client, history: WorkflowHistory, log: AuditLog, times: int) -> float:
    """Appends of a saga's own entries and record, under other ids."""
    tasks = (event.activity_task_scheduled_event_attributes for event in history.events)
    given = next(task.input.payloads for task in tasks if task.activity_type.name == APPEND)
    entries, closed = await client.data_converter.decode(given, [SagaAuditEntries, ClosedSaga])
    closings = [await prepare(client, closed.model_copy(update={"id": uuid.uuid4().hex})) for _ in range(times)]

    def append(number: int) -> Awaitable[object]:
        return asyncio.wrap_future(log.submit(closings[number].saga.id, entries.entries, closings[number]))

    return await per_second(append, times)


async def reservations(client: Client, times: int) -> float:
    """Purchases of one tenant on one day."""
    limit = Limit(money=Money(amount=10**9, currency="usd"))
    wanted = ReserveLimit(day=datetime.now(UTC).date(), price=Money(amount=1, currency="usd"), limit=limit)

    def reserve(_number: int) -> Awaitable[object]:
        name = uuid.uuid4().hex
        return LimitReservation(client, StepContext(saga_id=name, step_no=1, key=name), wanted).take(wanted.day)

    return await per_second(reserve, times)


async def locks(database: SharedDatabase, times: int) -> float:
    """Locks on separate keys that are taken and released."""

    async def lock(number: int) -> None:
        name, now = str(number), datetime.now(UTC)
        request = LockRequest(id=name, owner=name, workflow_id=name, user=name, steps={name: (name,)}, at=now)
        await database.write(lambda connection: LockTable(connection, "").request(request, now))
        await database.write(lambda connection: LockTable(connection, "").release(LockRelease(keys=(name,), at=now)))

    return await per_second(lock, times)


async def measure(folder: Path, database: str, times: int) -> dict[str, object]:
    plain = compensable(undo=undo_booking, refusals=())(book)
    async with application(folder, plain) as (sagas, _):
        client, figures = await sagas.client(), dict[str, object]()

        async def history_of(tool: Any) -> WorkflowHistory:  # noqa: ANN401 - a declared tool
            result: Any = await sagas.wrap(build(think, tools_node(tool)).compile()).ainvoke(START_STATE)
            handle = client.get_workflow_handle(result.report.id)
            await handle.result()
            return await handle.fetch_history()

        history = await history_of(plain)
        figures["one_write"] = load_of(history)
        MIX.writes = 3
        figures["three_writes"] = load_of(await history_of(plain))
        with closing(AuditLog.in_folder(folder, database=database, salts=database)) as log:
            figures["appends_per_second"] = await appends(client, history, log, times)
            shared = SharedDatabase(lambda: log.engine, log.watermarks)
            figures["locks_per_second"] = await locks(shared, times)
            buyer = Client(client.service_client, data_converter=client.data_converter, interceptors=[shared])
            figures["reservations_per_second"] = await reservations(buyer, times)
        return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--quick", action="store_true", help="take less than a minute")
    parser.add_argument("--database", default="", metavar="URL", help="an empty database for the log; else SQLite")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        results = asyncio.run(measure(Path(folder), options.database, 200 if options.quick else 2_000))
    print(json.dumps(results) if options.json else "\n".join(f"{name:24} {value}" for name, value in results.items()))


if __name__ == "__main__":
    main()
