"""Transactions on the rows that all processes of a namespace share, such as locks and daily limits.

These rows are in the audit log's database. Callers conclude from a missing row that a lock is free, which is wrong in a
database that was set back to a backup. So every transaction first checks the log's watermark.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from typing import TypeVar

from sqlalchemy import Connection, Engine
from temporalio.client import Client, Interceptor

from countermand.saga.audit.watermarks import WatermarkStore
from countermand.saga.model.errors import NoDatabase
from countermand.saga.storage.database import reading, writing

T = TypeVar("T")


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
        return await asyncio.wrap_future(self._readers.submit(self._run, reading, query))

    async def write(self, change: Callable[[Connection], T]) -> T:
        """Run a function while no other process writes, and commit. It may commit after its caller was cancelled."""
        return await asyncio.wrap_future(self._writer.submit(self._run, writing, change))

    def _run(
        self, transaction: Callable[[Engine], AbstractContextManager[Connection]], function: Callable[[Connection], T]
    ) -> T:
        with transaction(self._engine()) as connection:
            if self._watermarks is not None:
                self._watermarks.check(connection)
            return function(connection)


def database_of(client: Client) -> SharedDatabase:
    """Return a client's database. Raises ``NoDatabase`` if its plugin has no audit log."""
    # ``active_config`` includes what plugins have added.
    for carried in client.config(active_config=True)["interceptors"]:
        if isinstance(carried, SharedDatabase):
            return carried
    raise NoDatabase
