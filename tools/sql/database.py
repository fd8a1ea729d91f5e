"""``Database``: a SQL database that tools read and write, one transaction per call."""

import asyncio
import os
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from sqlite3 import Connection as SqliteConnection
from typing import TypeVar

from pydantic import BaseModel
from pydantic_core import to_json
from sqlalchemy import Connection, Engine, create_engine, event
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ArgumentError, DataError, DBAPIError, IntegrityError
from sqlalchemy.pool import ConnectionPoolEntry

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.types import StepContext, Undone
from countermand.saga.model.wording import as_one_line
from countermand.tools.sql.images import BOOKKEEPING
from countermand.tools.sql.journal import Conflict, undo_once
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import Tables

T = TypeVar("T")

_MAX_CONFLICTS = 20
_CONFLICTS = {"40001", "40P01", 1020, 1205, 1213}
"""Serialization failures and deadlocks: SQLSTATEs of PostgreSQL, error numbers of MySQL and MariaDB."""

_CHECK_FAILED = {3819, 4025}
"""A CHECK constraint in MySQL and MariaDB, whose driver does not report it as an ``IntegrityError``."""


@dataclass(frozen=True)
class Database:
    """A SQLite, PostgreSQL or MySQL database. Its tables may belong to any program; they are not changed.

    Two tables are added: ``countermand_journal`` and ``countermand_rows``.

    Args:
        variable: The environment variable with the database's URL, in SQLAlchemy's form: ``sqlite:///shop.db``,
            ``postgresql+psycopg://user@host/shop``.
        default: The URL if the variable is not set.

    Example::

        SHOP = Database("SHOP_DATABASE", default="sqlite:///shop.db")
    """

    variable: str
    default: str = ""

    @property
    def url(self) -> str:
        """The URL. Raises ``ToolRefused`` if there is none."""
        url = os.environ.get(self.variable) or self.default
        if not url:
            raise ToolRefused(f"{self.variable} is not set: set it to the database's URL, such as sqlite:///shop.db")
        return url

    async def run(self, work: Callable[[Rows], T], *, key: str = "") -> T:
        """Run ``work`` in one transaction, in a thread; repeat it if it conflicts with a concurrent one.

        Args:
            work: What to do with the rows.
            key: The idempotency key of a call that writes; empty if ``work`` only reads.

        Raises:
            ToolRefused: ``work`` refuses, or the database rejects the values. Nothing was changed.
            ToolUnavailable: The database can't be reached or is busy.
        """
        for attempt in range(1, _MAX_CONFLICTS + 1):
            try:
                return await asyncio.to_thread(self._transaction, work, key)
            except DBAPIError as error:
                reason, codes = as_one_line(error.orig or error), _codes(error)
                if isinstance(error, IntegrityError | DataError) or codes & _CHECK_FAILED:
                    raise ToolRefused(f"the database rejects it: {reason}") from error
                if not codes & _CONFLICTS:
                    raise ToolUnavailable(f"the database is unavailable: {reason}") from error
            except Conflict:
                pass
            await asyncio.sleep(random.uniform(0, 0.01 * attempt))  # noqa: S311 - spreads out the next attempts
        raise ToolUnavailable(f"the database is busy: {_MAX_CONFLICTS} conflicts with concurrent transactions")

    async def restore_rows(self, call: StepContext, _args: BaseModel, _result: BaseModel | None) -> Undone:
        """Restore the rows that the call changed."""
        return await self.run(lambda rows: undo_once(rows, call), key=call.key)

    def _transaction(self, work: Callable[[Rows], T], key: str) -> T:
        engine, tables = _open(self.url)
        with engine.connect().execution_options(writes=bool(key)) as connection, connection.begin():
            return work(Rows(connection, tables, key))


@cache
def _open(url: str) -> tuple[Engine, Tables]:
    """Connect, and create the journal if it does not exist."""
    try:
        parsed = make_url(url)
        is_sqlite = parsed.get_backend_name() == "sqlite"
        # Reads see the latest changes; ``Rows`` locks what must not change.
        isolation = {} if is_sqlite else {"isolation_level": "READ COMMITTED"}
        engine = create_engine(parsed, pool_pre_ping=True, json_serializer=_to_json, **isolation)
    except (ArgumentError, ImportError) as error:
        raise ToolRefused(f"the database's URL can't be used: {as_one_line(error)}") from error
    if is_sqlite:
        file = Path(parsed.database or ":memory:")
        if not file.exists():
            # SQLite would create an empty database.
            raise ToolUnavailable(f"the database {file.absolute()} does not exist")
        event.listen(engine, "connect", _configure_sqlite)
        event.listen(engine, "begin", _begin_sqlite)
    with engine.connect().execution_options(writes=True) as connection, connection.begin():
        BOOKKEEPING.create_all(connection)
    return engine, Tables()


def _to_json(value: object) -> str:
    """JSON for a column, which may contain pydantic models."""
    return to_json(value).decode()


def _configure_sqlite(connection: SqliteConnection, _entry: ConnectionPoolEntry) -> None:
    connection.isolation_level = None  # we send BEGIN ourselves
    connection.execute("PRAGMA foreign_keys=ON")


def _begin_sqlite(connection: Connection) -> None:
    # SQLite locks no rows. A write takes the database's lock first, so that what it reads stays valid.
    connection.exec_driver_sql("BEGIN IMMEDIATE" if connection.get_execution_options()["writes"] else "BEGIN")


def _codes(error: DBAPIError) -> set[str | int]:
    """The SQLSTATE (PostgreSQL) and the error number (MySQL)."""
    codes = (getattr(error.orig, "sqlstate", None), *getattr(error.orig, "args", ())[:1])
    return {code for code in codes if isinstance(code, str | int)}
