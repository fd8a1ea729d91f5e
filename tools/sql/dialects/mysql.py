"""MySQL and MariaDB do not report what a transaction wrote, so triggers and raw statements are refused outright."""

import re

from sqlalchemy import URL, Engine, event, inspect
from sqlalchemy.engine.default import DefaultExecutionContext
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.exception_formatting import as_one_line
from countermand.tools.sql.dialects.base import (
    ForeignKey,
    IgnoredChangePatterns,
    SqlDialect,
    TableMetadata,
    from_column_pairs,
)

_TRIGGERS = """
SELECT 1 FROM information_schema.triggers
WHERE event_object_schema = coalesce(%s, database()) AND event_object_table = %s"""

_FOREIGN_KEYS = """
SELECT concat_ws('.', nullif(k.table_schema, database()), k.table_name) AS child, k.constraint_name,
       concat_ws('.', nullif(k.referenced_table_schema, database()), k.referenced_table_name) AS parent,
       delete_rule, update_rule, k.column_name AS own, k.referenced_column_name AS referred
FROM information_schema.key_column_usage k
JOIN information_schema.referential_constraints USING (constraint_schema, constraint_name, table_name)
WHERE k.referenced_table_name IS NOT NULL HAVING %s IN (child, parent) ORDER BY 1, 2, k.ordinal_position"""

_WRITES_NOTHING = re.compile(r"[\s(]*(SELECT|SHOW|DESCRIBE|SAVEPOINT|RELEASE|ROLLBACK TO)\b", re.IGNORECASE)


class MySqlDialect(SqlDialect):
    """A transaction on MySQL or MariaDB."""

    @override
    @classmethod
    def engine(cls, url: URL, **options: object) -> Engine:
        return super().engine(url, isolation_level="READ COMMITTED", **options)

    @override
    def begin(self, *, writes: bool) -> None:
        if not writes:
            self.connection.exec_driver_sql("START TRANSACTION READ ONLY")

    @override
    def identify(self, name: str) -> TableMetadata | None:
        name = name.removeprefix(f"{self.connection.dialect.default_schema_name}.")
        schema, _, table = name.rpartition(".")
        if not inspect(self.connection).has_table(table, schema or None):
            return None

        # Even a read of no rows takes a lock, for which a migration has to wait until the transaction ends.
        self.connection.exec_driver_sql(f"SELECT 1 FROM {self.quoted(name)} LIMIT 0")  # noqa: S608 - a quoted name
        definition: str = self.connection.exec_driver_sql(f"SHOW CREATE TABLE {self.quoted(name)}").one()[1]
        # The definition includes the next generated key, which changes with every insert. It lacks the foreign keys
        # of other tables that refer to this one.
        version = re.sub(r" AUTO_INCREMENT=\d+", "", definition) + repr(self.foreign_keys(name))

        # Other storage engines, such as MyISAM, have no transactions.
        unwritable = "" if "ENGINE=InnoDB" in definition else "it is no InnoDB table"
        if self.connection.exec_driver_sql(_TRIGGERS, (schema or None, table)).first():
            unwritable = "it has triggers, and MySQL does not report what they write"
        # No table counts as plain, so the undo of every write is tried before its call commits.
        return TableMetadata(name, version, plain=False, unwritable=unwritable)

    @override
    def foreign_keys(self, name: str) -> list[ForeignKey]:
        return from_column_pairs(self.connection.exec_driver_sql(_FOREIGN_KEYS, (name,)))

    @override
    def watch(self) -> None:
        event.listen(self.connection, "before_cursor_execute", _refuse_raw_writes, named=True)

    @override
    def uncaptured_writes(self, harmless: IgnoredChangePatterns) -> list[str]:
        # Whatever could write unnoticed has been refused beforehand, by ``identify`` and ``watch``.
        return []


def _refuse_raw_writes(*, statement: str, context: DefaultExecutionContext, **_: object) -> None:
    """Refuse a statement unless SQLAlchemy has built it as an INSERT, UPDATE or DELETE, or it writes nothing."""
    if not context.is_crud and not _WRITES_NOTHING.match(statement):
        raise ToolRefused(f"raw SQL can't be undone; write with rows or rows.session: {as_one_line(statement)}")
