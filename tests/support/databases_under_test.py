"""A database in a test of ``@sql_tool`` tools: its rows, and the journal as the record of all effects."""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from unittest.mock import patch

from sqlalchemy import select

from countermand.testing import database_rows
from countermand.tools.sql.bookkeeping import JOURNAL
from countermand.tools.sql.database import Database
from tests.support.contract import Happened


@dataclass(frozen=True)
class DatabaseUnderTest:
    """Lets ``check_tool`` inspect the database of SQL tools.

    Attributes:
        database: The database that the tools write to.
    """

    database: Database

    async def effects(self) -> list[Happened]:
        """All calls and undos that took effect, in order."""
        entries = await self.database.run(
            lambda rows: rows.select(select(JOURNAL).where(JOURNAL.c.effective).order_by(JOURNAL.c.no))
        )
        return [Happened(entry["key"], entry["direction"]) for entry in entries]

    async def snapshot(self) -> dict[str, object]:
        """All rows of all tables except the journal's, by table and primary key."""
        return await database_rows(self.database)

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        """Make the database unreachable inside the context."""
        with patch.dict(os.environ, {self.database.variable: "sqlite:////unreachable/database"}):
            yield
