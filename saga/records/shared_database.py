"""Transactions on the rows that all processes of a namespace share, such as locks and daily limits.

These rows are in the audit log's database. Callers conclude from a missing row that a lock is free, which is wrong in a
database that was set back to a backup. So each machine counts its writes twice: in the database, and in its state
folder. Say its folder says 12, and the database says 9. It marks the namespace's row, and no machine writes anything
until ``admin restore`` has repaired the rows, and has given the namespace a new epoch.
"""

import asyncio
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import partial

from sqlalchemy import Connection, Engine, delete, select, text, update
from temporalio.client import Client, Interceptor

from countermand.saga.audit.database import NamespaceRow, WriterRow
from countermand.saga.audit.watermarks import NO_WATERMARKS, WatermarkStore, WriteCount
from countermand.saga.model.errors import AuditLogRewound, NoDatabase
from countermand.saga.records.timestamps import EPOCH, microseconds
from countermand.saga.storage.database import reading, writing

# As text, because SQLAlchemy has a separate upsert for each dialect.
_LOCK_NAMESPACE = text(
    "INSERT INTO countermand_namespaces (name, epoch) VALUES (:name, :new_epoch) "
    "ON CONFLICT (name) DO UPDATE SET epoch = countermand_namespaces.epoch RETURNING epoch, lost_until"
)
_COUNT_WRITE = text(
    "INSERT INTO countermand_writers (id, writes) VALUES (:writer, 1) "
    "ON CONFLICT (id) DO UPDATE SET writes = countermand_writers.writes + 1 RETURNING writes"
)


@dataclass
class SharedDatabase(Interceptor):
    """Runs functions in transactions, off the event loop. It is an interceptor only so that a client can carry it.

    Its methods raise ``AuditError`` while the database is unavailable, or behind its watermark.

    Attributes:
        engine: Returns the database; called in a thread.
        watermarks: Detect a database that has lost writes.
        namespace: Set by ``database_of``.
    """

    engine: Callable[[], Engine]
    watermarks: WatermarkStore = NO_WATERMARKS
    namespace: str = ""
    # During an outage, these threads block. In the loop's default executor, they would hold up other calls.
    _readers: ThreadPoolExecutor = field(default_factory=partial(ThreadPoolExecutor, 4, "countermand-read"))
    _writer: ThreadPoolExecutor = field(default_factory=partial(ThreadPoolExecutor, 1, "countermand-write"))

    async def read[T](self, query: Callable[[Connection], T]) -> T:
        """Run a function on one snapshot of the database."""
        return await asyncio.wrap_future(self._readers.submit(self._read, query))

    async def write[T](self, change: Callable[[Connection], T]) -> T:
        """Run a function while no other ``write`` of the namespace runs. It may commit after a cancellation."""
        return await asyncio.wrap_future(self._writer.submit(self._write, change))

    async def write_between_appends[T](self, change: Callable[[Connection], T]) -> T:
        """Like ``write``, but no saga's record is written meanwhile either. This holds up the audit log."""
        return await asyncio.wrap_future(self._writer.submit(self._write, change, exclusive=True))

    async def epoch(self) -> str:
        """A random id of the namespace's rows in this database, which lasts until a restore is declared."""
        return await self.write(self._lock_namespace)

    async def end_epoch(self) -> None:
        """Let all machines write again, although the database has lost some of their writes."""

        def end() -> None:
            with writing(self.engine()) as connection:
                connection.execute(delete(NamespaceRow).filter_by(name=self.namespace))

        await asyncio.to_thread(end)

    def _read[T](self, query: Callable[[Connection], T]) -> T:
        with reading(self.engine()) as connection:
            self.watermarks.check(connection)
            return query(connection)

    def _write[T](self, change: Callable[[Connection], T], *, exclusive: bool = False) -> T:
        with writing(self.engine(), exclusive=exclusive) as connection:
            epoch = self._lock_namespace(connection)
            last = self.watermarks.last_write_count(epoch)
            writes: int = connection.execute(_COUNT_WRITE, {"writer": last.writer}).scalar_one()
            if writes <= last.writes:
                # The other machines would grant the locks and the daily limits that this one has taken.
                mark = update(NamespaceRow).filter_by(name=self.namespace).values(lost_until=microseconds(last.time))
                connection.execute(mark)
                connection.commit()
                raise AuditLogRewound(last.time)
            self.watermarks.check(connection)
            result = change(connection)
        self.watermarks.keep_write_count(epoch, WriteCount(writer=last.writer, writes=writes))
        return result

    def _lock_namespace(self, connection: Connection) -> str:
        """Lock the namespace's row, and return its epoch. On PostgreSQL, appends to the log don't wait for this."""
        values = {"name": self.namespace, "new_epoch": uuid.uuid4().hex}
        epoch, lost_until = connection.execute(_LOCK_NAMESPACE, values).one()
        _check_unmarked(lost_until)
        return epoch


def check_for_lost_writes(engine: Engine, watermarks: WatermarkStore, namespace: str) -> None:
    """Raise ``AuditLogRewound`` if this machine's next write would. This only reads."""
    with reading(engine) as connection:
        watermarks.check(connection)
        row = connection.execute(select(NamespaceRow.__table__).filter_by(name=namespace)).one_or_none()
    if row is None:
        return
    _check_unmarked(row.lost_until)

    # A writer commits before it keeps its count, so the snapshot must be newer than the file.
    last = watermarks.last_write_count(row.epoch)
    with reading(engine) as connection:
        writes = connection.scalar(select(WriterRow.writes).filter_by(id=last.writer)) or 0
    if writes < last.writes:
        raise AuditLogRewound(last.time)


def _check_unmarked(lost_until: int | None) -> None:
    if lost_until is not None:
        raise AuditLogRewound(EPOCH + timedelta(microseconds=lost_until))


def database_of(client: Client) -> SharedDatabase:
    """Return the database of a client's namespace. Raises ``NoDatabase`` if its plugin has no audit log."""
    # ``active_config`` includes what plugins have added.
    for carried in client.config(active_config=True)["interceptors"]:
        if isinstance(carried, SharedDatabase):
            return replace(carried, namespace=client.namespace)
    raise NoDatabase
