"""Runs functions on the records' database, off the event loop."""

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass

from sqlalchemy import Connection, Engine, Row, Select

from countermand.saga.storage.database import reading, writing


@dataclass(frozen=True)
class RecordDatabase:
    """The database of the records. Its methods raise ``AuditError`` while that is unavailable.

    Attributes:
        engine: Returns the database, or None while there is none; called in a thread.
        threads: By default those of the event loop.
    """

    engine: Callable[[], Engine | None]
    threads: Executor | None = None

    async def read[T](self, query: Callable[[Connection], T], *, default: T) -> T:
        """Run a function on one snapshot. Returns ``default`` if the database does not exist yet."""

        def read() -> T:
            if (engine := self.engine()) is None:
                return default
            with reading(engine) as connection:
                return query(connection)

        return await asyncio.get_running_loop().run_in_executor(self.threads, read)

    async def write(self, change: Callable[[Connection], object]) -> None:
        """Run a function in a transaction, unless the database does not exist yet."""

        def write() -> None:
            if engine := self.engine():
                with writing(engine) as connection:
                    change(connection)

        await asyncio.get_running_loop().run_in_executor(self.threads, write)

    async def rows[*ColumnsT](self, query: Select[*ColumnsT], **values: object) -> Sequence[Row[*ColumnsT]]:
        """Return the rows of a query, given the values of its parameters."""
        return await self.read(lambda connection: connection.execute(query, values).all(), default=())
