"""Changes, swaps and moves every kind of stored row and Redis value. Each is noticed, and none runs code.

The tables and their columns are read from the databases, so a new column is tested without a change here.
"""

import dataclasses
import enum
import os
import shutil
import sqlite3
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple, cast

import ormsgpack
import pytest
from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import empty_checkpoint
from pydantic import BaseModel
from redis.asyncio import Redis
from temporalio.client import Client

from countermand import TenantScope
from countermand.cache.connection import RedisConnection
from countermand.cache.context import ContextCache
from countermand.cache.serializer import SafeCheckpointSerializer
from countermand.cache.session_feed import SessionFeed
from countermand.cache.sql_checkpointer import FencingToken, SqlCheckpointer
from countermand.cache.values import CachedCheckpoint, SessionFacts
from countermand.payloads.converter import data_converter
from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.audit.keys import create_development_key
from countermand.saga.audit.log import LOG_FILE, AuditLog
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.ledger.steps import RecordedStep
from countermand.saga.model.errors import AuditError
from countermand.saga.model.reports import SagaState
from countermand.saga.model.types import CallOutcome, Principal, StepContext
from countermand.saga.records.sealing import prepare
from countermand.saga.records.search import SagaQuery
from countermand.saga.records.store import SagaRecordStore
from countermand.saga.storage.envelope import UndecodableValue
from tests.support.audit.trails import Trail, order
from tests.support.contexts import context
from tests.support.servers.redis_servers import PATIENT, RedisServer

CIPHER = AesGcmCipher([os.urandom(32)])
TENANTS = ("acme", "globex")

HARMLESS = {
    ("saga_claims", "claimed"): "decides only whether a lost claim is written again",
    ("thread_checkpoints", "written"): "decides only when a thread expires",
    **{("thread_fences", name): "decides only which worker may write" for name in ("thread", "issuer", "number")},
}
TESTED_ELSEWHERE = {"payload_key_rotations", "web_sign_ins", "jobs", "job_items"}

UNSIGNED = {
    "saga_words",
    "word_index",
    "saga_facts",
    "saga_amounts",
    "saga_failures",
    "saga_counts",
    "revocations",
    "saga_locks",
    "saga_hidden_effects",
    "daily_totals",
    "daily_reservations",
    "countermand_namespaces",
    "countermand_writers",
    "countermand_servers",
}
"""No receipt covers these rows, so whoever can write to the database can delete them: see docs/limits.md."""


class Tampering(NamedTuple):
    """A statement that changes a column of the first row, or gives it the value of the last row."""

    table: str
    column: str
    statement: str
    value: object


def tamperings(path: Path) -> Iterator[Tampering]:
    with closing(sqlite3.connect(path)) as database:
        tables = {name for (name,) in database.execute("SELECT name FROM sqlite_master WHERE type = 'table'")}
        for table in sorted(tables - TESTED_ELSEWHERE - UNSIGNED):
            rows = database.execute(f"SELECT * FROM {table}")  # noqa: S608 - our own table
            columns = [description[0] for description in rows.description]
            first, *others = rows.fetchall()
            this_row = " AND ".join(f'"{name}" IS ?' for name in columns)
            for at, column in enumerate(columns):
                swapped = {other[at] for other in others[-1:]}
                for value in ({changed(first[at])} | swapped) - {first[at]}:
                    statement = f'UPDATE OR REPLACE {table} SET "{column}" = ? WHERE {this_row}'  # noqa: S608
                    if (table, column) not in HARMLESS:
                        yield Tampering(table, column, statement, (value, *first))


def changed(value: object) -> object:
    match value:
        case bytes():
            return value[:-1] + bytes([value[-1] ^ 1])
        case int() | float():
            return value + 7
        case _:
            return f"{value}7"


async def unnoticed(path: Path, is_noticed: Callable[[], Awaitable[bool]]) -> list[tuple[str, str]]:
    """Apply each tampering to a fresh copy of a database, and return the columns of those that were not noticed."""
    assert not await is_noticed()
    original = shutil.copy(path, path.with_suffix(".original"))
    missed: list[tuple[str, str]] = []
    for table, column, statement, values in [*tamperings(path)]:
        with closing(sqlite3.connect(path)) as database, database:
            database.execute("PRAGMA synchronous=OFF")
            assert database.execute(statement, values).rowcount == 1
        if not await is_noticed():
            missed.append((table, column))
        shutil.copy(original, path)
    return missed


def refund(tenant: str) -> ClosedSaga:
    owner = Principal(tenant=tenant, user=f"{tenant}-user")
    call = StepContext(
        saga_id=tenant, execution=tenant[:4], step_no=1, key=tenant, principal=owner, locks=(f"once:refund:{tenant}",)
    )
    step = RecordedStep(tool="refund", call=call, args={"order_id": tenant}, outcome=CallOutcome.DONE, result={})
    now = datetime.now(UTC)
    return ClosedSaga(id=tenant, state=SagaState.COMMITTED, steps=(step,), started=now, decided=now)


@pytest.mark.nightly
async def test_every_column_of_the_log_and_the_records(temporal_local: Client, tmp_path: Path) -> None:
    client = Client(temporal_local.service_client, data_converter=data_converter(CIPHER))
    create_development_key(tmp_path)
    with closing(AuditLog.in_folder(tmp_path)) as log:
        for tenant in TENANTS:
            log.append(tenant, order(tenant), await prepare(client, refund(tenant)))

    async def is_noticed() -> bool:
        try:
            with closing(AuditLog.in_folder(tmp_path)) as log:
                records = SagaRecordStore(lambda: log.engine, log.trusted_keys, timedelta(days=1))
                for tenant in TENANTS:
                    await records.claimant(client, f"once:refund:{tenant}")
                    lines = await records.search(client, TenantScope(tenant=tenant), SagaQuery())
                    assert {line.id for line in lines} <= {tenant}, "a tenant reads another's saga"
            return not Trail(tmp_path).verify().ok
        except AuditError:
            return True

    assert await unnoticed(tmp_path / LOG_FILE, is_noticed) == []


async def test_every_column_of_the_checkpoints(tmp_path: Path) -> None:
    path = tmp_path / "threads.db"
    with closing(SqlCheckpointer(path, CIPHER)) as saver:
        for name in TENANTS:
            thread: RunnableConfig = {"configurable": {"thread_id": name, "checkpoint_ns": name}}
            saver.put_writes(saver.put(thread, empty_checkpoint(), {}, {}), [("city", name)], f"task-{name}", name)
            saver.take_over(FencingToken(name, 1), replacing=0)

    async def is_noticed() -> bool:
        try:
            with closing(SqlCheckpointer(path, CIPHER)) as saver:
                saved = [*saver.list(None)]
        except UndecodableValue, AuditError:
            return True
        # A write that was moved away from every checkpoint is never read, like one that was deleted.
        writes = [value for each in saved for _, _, value in each.pending_writes or ()]
        return len(writes) < len(TENANTS)

    assert await unnoticed(path, is_noticed) == []


async def test_every_kind_of_redis_value(shared_valkey: RedisServer, raw: Redis) -> None:
    async def read_all(connection: RedisConnection, tenant: str) -> list[bool]:
        cache = ContextCache(connection, tenant=tenant)
        snapshot = CachedCheckpoint(tenant=tenant, session="s1", version=1, data="")
        events = await SessionFeed(connection, tenant=tenant).read("s1")
        values = [await cache.latest("s1"), await cache.facts("s1"), await cache.checkpoint("s1", snapshot.digest)]
        return [*(value is not None for value in values), isinstance(events, tuple) and bool(events)]

    async with RedisConnection(shared_valkey.url, PATIENT, cipher=CIPHER) as connection:
        for tenant in TENANTS:
            cache = ContextCache(connection, tenant=tenant)
            await cache.put(context(tenant=tenant).ref, context(tenant=tenant))
            await cache.put_facts(SessionFacts(tenant=tenant, session="s1", version=1, facts=()))
            await cache.put_checkpoint(CachedCheckpoint(tenant=tenant, session="s1", version=1, data=""))
            await SessionFeed(connection, tenant=tenant).append("s1", "text", {"text": tenant})
        keys = cast("list[bytes]", await raw.keys())
        dumps: dict[bytes, Any] = {key: await raw.dump(key) for key in keys}
        assert len(keys) == 8
        assert all(await read_all(connection, "globex"))

        for source in keys:
            for target in (key for key in keys if b"globex" in key):
                await raw.restore(target, 0, dumps[source], replace=True)
            # Only the value that has stayed in its own place is read.
            assert sum(await read_all(connection, "globex")) == (b"globex" in source), source


# A checkpoint is data, also one that was sealed with the key, or without any.


class Colour(enum.Enum):
    RED = "red"


@dataclasses.dataclass
class Seat:
    colour: Colour


class Trip(BaseModel):
    seats: list[Seat]


class Leg(NamedTuple):
    trip: Trip


def test_a_graphs_own_classes_are_rebuilt_although_no_schema_declares_them() -> None:
    serializer = SafeCheckpointSerializer()
    value = [Leg(Trip(seats=[Seat(Colour.RED)])), Seat(Colour.RED), datetime.now(UTC), {1, 2}]
    assert serializer.loads_typed(serializer.dumps_typed(value)) == value


@pytest.mark.parametrize("code", range(6))
@pytest.mark.parametrize("callable_", [("os", "mkdir"), ("io", "FileIO"), ("this", "Trip")])
def test_a_checkpoint_calls_no_function_and_imports_no_module(
    tmp_path: Path, code: int, callable_: tuple[str, str]
) -> None:
    target = str(tmp_path / "called")
    for arguments in (target, [target], [target, "w"], {"path": target}, {"file": target, "mode": "w"}):
        call = ormsgpack.Ext(code, ormsgpack.packb([*callable_, arguments, "__call__"]))
        nested = ormsgpack.Ext(0, ormsgpack.packb(["builtins", "set", [call]]))
        SafeCheckpointSerializer().loads_typed(("msgpack", ormsgpack.packb([call, nested])))

    assert [*tmp_path.iterdir()] == []
    assert "this" not in sys.modules


@pytest.mark.parametrize("kind", ["pickle", "json"])
def test_a_checkpoint_in_another_format_is_refused(kind: str) -> None:
    with pytest.raises(UndecodableValue, match="which Countermand does not write"):
        SafeCheckpointSerializer().loads_typed((kind, b"{}"))
