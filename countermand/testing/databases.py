"""A database in a test of ``@sql_tool`` tools: its rows, and the journal as the record of all effects."""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from unittest.mock import patch

from sqlalchemy import inspect, select

from countermand.testing.contract import Happened
from countermand.tools.sql.bookkeeping import BOOKKEEPING, JOURNAL
from countermand.tools.sql.database import Database
from countermand.tools.sql.rows import Rows


@dataclass(frozen=True)
class DatabaseUnderTest:
    """Lets ``check_tool`` and ``prove_rollback`` inspect the database of SQL tools.

    Attributes:
        database: The database that the tools write to.

    Example::

        await prove_rollback(saga_env, plan, snapshot=DatabaseUnderTest(SHOP).snapshot)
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
        return await self.database.run(_all_rows)

    @asynccontextmanager
    async def outage(self) -> AsyncGenerator[None]:
        """Make the database unreachable inside the context."""
        with patch.dict(os.environ, {self.database.variable: "sqlite:////unreachable/database"}):
            yield


def _all_rows(rows: Rows) -> dict[str, object]:
    names = set(inspect(rows.connection).get_table_names()) - BOOKKEEPING.tables.keys()
    keys = {name: [column.name for column in rows.table(name).primary_key] for name in sorted(names)}
    return {
        f"{name} {', '.join(str(row[column]) for column in key or row)}": row
        for name, key in keys.items()
        for row in rows.find(name)
    }
