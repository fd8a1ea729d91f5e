"""Transactions on the rows that all processes of a namespace share, such as locks and daily limits.

These rows are in the audit log's database. Callers conclude from a missing row that a lock is free, which is wrong in a
database that was set back to a backup. So each write raises the database's revision, each machine keeps the last one
that it has committed, and a database with an earlier one is refused (``saga/audit/watermarks.py``).
"""

import asyncio
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from sqlalchemy import Connection, Engine, text, update
from temporalio.client import Client, Interceptor

from countermand.saga.audit.database import DatabaseRow
from countermand.saga.audit.watermarks import DatabaseRevision, WatermarkStore
from countermand.saga.model.errors import NoDatabase
from countermand.saga.storage.database import reading, writing

T = TypeVar("T")

# As text, because SQLAlchemy has a separate upsert for each dialect.
_NEXT_REVISION = text(
    "INSERT INTO countermand_database (singleton, id, revision) VALUES (true, :new_id, 1) "
    "ON CONFLICT (singleton) DO UPDATE SET revision = countermand_database.revision + 1 RETURNING id, revision"
)


class SharedDatabase(Interceptor):
    """Runs functions in transactions, off the event loop. It is an interceptor only so that a client can carry it.

    Its methods raise ``AuditError`` while the database is unavailable, or behind its watermark.

    Args:
        engine: Returns the database; called in a thread.
        watermarks: Detect a database that has lost writes.

    Example::

        rows = await database_of(client).read(lambda connection: connection.execute(query).all())
    """

    def __init__(self, engine: Callable[[], Engine], watermarks: WatermarkStore | None = None) -> None:
        self._engine = engine
        self._watermarks = watermarks
        # During an outage, these threads block. In the loop's default executor, they would hold up other calls.
        self._readers = ThreadPoolExecutor(4, thread_name_prefix="countermand-read")
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="countermand-write")

    async def read(self, query: Callable[[Connection], T]) -> T:
        """Run a function on one snapshot of the database."""
        return await asyncio.wrap_future(self._readers.submit(self._read, query))

    async def write(self, change: Callable[[Connection], T]) -> T:
        """Run a function while no other ``write`` runs anywhere. It may commit after its caller was cancelled."""
        return await asyncio.wrap_future(self._writer.submit(self._write, change))

    async def identify(self) -> str:
        """Return the database's id, which its backups have too."""
        return (await self.write(_next_revision)).database_id

    async def declare_restored(self) -> str:
        """Let all machines use the database again, although it has lost writes. Returns its id."""

        def skip_lost_revisions() -> None:
            with writing(self._engine()) as connection:
                # A write takes longer than a microsecond, so no machine has seen this revision.
                connection.execute(update(DatabaseRow).values(revision=time.time_ns() // 1000))

        await asyncio.to_thread(skip_lost_revisions)
        return await self.identify()

    def _read(self, query: Callable[[Connection], T]) -> T:
        with reading(self._engine()) as connection:
            if self._watermarks:
                self._watermarks.check(connection)
            return query(connection)

    def _write(self, change: Callable[[Connection], T]) -> T:
        with writing(self._engine(), exclusive=False) as connection:
            if self._watermarks:
                self._watermarks.check(connection)
            # This locks the revision's row, so these writers take turns without holding up the audit log's.
            revision = _next_revision(connection)
            if self._watermarks:
                self._watermarks.check_revision(revision)
            result = change(connection)
        if self._watermarks:
            self._watermarks.advance_revision(revision)
        return result


def _next_revision(connection: Connection) -> DatabaseRevision:
    return DatabaseRevision(*connection.execute(_NEXT_REVISION, {"new_id": uuid.uuid4().hex}).one())


def database_of(client: Client) -> SharedDatabase:
    """Return a client's database. Raises ``NoDatabase`` if its plugin has no audit log."""
    # ``active_config`` includes what plugins have added.
    for carried in client.config(active_config=True)["interceptors"]:
        if isinstance(carried, SharedDatabase):
            return carried
    raise NoDatabase
