"""SQLite counts the rows that a connection writes, and its authorizer names what a statement may write.

The count is one number for all tables, so it only shows that some writes were not captured. To locate them, the dialect
collects suspects: SQLite calls the authorizer for each table and column that a statement or its triggers could write.
"""

import re
import sqlite3
from pathlib import Path
from typing import cast

from sqlalchemy import URL, Connection, Engine, event
from sqlalchemy.engine.default import DefaultExecutionContext
from typing_extensions import override

from countermand.saga.model.errors import ToolUnavailable
from countermand.tools.sql.dialects.base import (
    CATALOG,
    ForeignKey,
    IgnoredChangePatterns,
    SqlDialect,
    TableMetadata,
    from_column_pairs,
)

_TABLE = """
SELECT name, sql, (SELECT * FROM pragma_schema_version) AS version,
       EXISTS (SELECT 1 FROM sqlite_master WHERE type = 'trigger' AND tbl_name = t.name COLLATE NOCASE) AS triggers
FROM sqlite_master t WHERE type IN ('table', 'view') AND name = ? COLLATE NOCASE"""

# SQLAlchemy does not see the actions of a foreign key that is declared with its column.
_FOREIGN_KEYS = """
SELECT child.name, k.id, parent.name, k.on_delete, k.on_update, k."from" AS own, referred.name AS referred
FROM sqlite_master child
JOIN pragma_foreign_key_list(child.name) k
JOIN sqlite_master parent ON parent.type = 'table' AND parent.name = k."table" COLLATE NOCASE
JOIN pragma_table_xinfo(parent.name) referred
  ON coalesce(referred.name = k."to" COLLATE NOCASE, referred.pk = k.seq + 1)
WHERE child.type = 'table' AND ? IN (child.name, parent.name)
ORDER BY child.name, k.id, k.seq"""

_UNIQUE_INDEXES = 'SELECT sql FROM pragma_index_list(?) JOIN sqlite_master USING (name) WHERE "unique" AND sql NOT NULL'

_RESOLVES_CONFLICTS = re.compile(r"ON\s+CONFLICT\s+(REPLACE|IGNORE)", re.IGNORECASE)
_WRITES = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}


class SqliteDialect(SqlDialect):
    """A transaction on SQLite."""

    names_violations = False

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._driver = cast("sqlite3.Connection", connection.connection.driver_connection)
        self._changes_before = 0
        self._schema_before = 0
        self._statement_is_captured = False
        # The tables that raw SQL or a trigger may have written, each with the column if the write is an update.
        self._suspects: set[tuple[str, str | None]] = set()

    @override
    @classmethod
    def engine(cls, url: URL, **options: object) -> Engine:
        file = Path(url.database or ":memory:")
        if not file.exists():
            # SQLite would create an empty database.
            raise ToolUnavailable(f"the database {file.absolute()} does not exist")
        # The driver must not begin transactions, because ``begin`` does. Nor may it cache statements: the authorizer
        # sees a statement only while it is compiled.
        return super().engine(url, connect_args={"isolation_level": None, "cached_statements": 0}, **options)

    @override
    def begin(self, *, writes: bool) -> None:
        # A connection from the pool may still have the authorizer of an earlier transaction.
        self._driver.set_authorizer(None)
        self._driver.executescript(f"PRAGMA foreign_keys = ON; PRAGMA query_only = {not writes}")
        # SQLite locks no rows. A write takes the database's lock first, so that what it reads stays valid.
        self.connection.exec_driver_sql("BEGIN IMMEDIATE" if writes else "BEGIN")

    @override
    def identify(self, name: str) -> TableMetadata | None:
        table = self.connection.exec_driver_sql(_TABLE, (name.removeprefix("main."),)).first()
        if table is None:
            return None

        clause = _RESOLVES_CONFLICTS.search(table.sql)
        unwritable = f"its {clause[0]} drops rows unnoticed" if clause else ""
        return TableMetadata(table.name, str(table.version), plain=not table.triggers, unwritable=unwritable)

    @override
    def foreign_keys(self, name: str) -> list[ForeignKey]:
        return from_column_pairs(self.connection.exec_driver_sql(_FOREIGN_KEYS, (name,)))

    @override
    def unique_indexes(self, name: str) -> list[str]:
        return list(self.connection.exec_driver_sql(_UNIQUE_INDEXES, (name,)).scalars())

    @override
    def watch(self) -> None:
        self._changes_before = self._driver.total_changes
        self._schema_before = self._schema_version()
        event.listen(self.connection, "before_cursor_execute", self._record_statement, named=True)
        self._driver.set_authorizer(self._record_access)

    @override
    def uncaptured_writes(self, harmless: IgnoredChangePatterns) -> list[str]:
        if self._schema_version() != self._schema_before:
            return [CATALOG]

        written = self._driver.total_changes - self._changes_before
        surplus = written - self.accounted.total()
        if surplus == 0:
            return []
        if surplus < 0 or not self._suspects:
            # No suspect explains the difference, so it must be in one of the tables that were captured.
            return sorted(self.accounted)

        uncaptured: set[str] = set()
        for table, column in self._suspects:
            name = f"{table}.{column}" if column else table
            if table not in harmless and name not in harmless:
                uncaptured.add(name)
        return sorted(uncaptured)

    def _schema_version(self) -> int:
        return self.connection.exec_driver_sql("PRAGMA schema_version").scalar_one()

    def _record_statement(self, *, context: DefaultExecutionContext, **_: object) -> None:
        """Tell the authorizer whether SQLAlchemy built the next statement, so that ``ChangeCapture`` sees it."""
        self._statement_is_captured = context.is_crud

    def _record_access(self, action: int, table: str | None, column: str | None, _: object, trigger: str | None) -> int:
        """The authorizer: allow everything, but record each write that is not captured as a suspect."""
        # SQLite keeps its own records, such as the last generated keys, in the tables ``sqlite_…``.
        if action not in _WRITES or not table or table.startswith("sqlite_"):
            return sqlite3.SQLITE_OK
        if trigger or not self._statement_is_captured:
            self._suspects.add((table, column))
        return sqlite3.SQLITE_OK
