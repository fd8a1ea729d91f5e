"""PostgreSQL counts the rows that a transaction writes in each table, whatever wrote them."""

from collections import Counter
from collections.abc import Mapping

from sqlalchemy import URL, BindParameter, ColumnElement, Connection, Engine, Table, Text, cast
from typing_extensions import override

from countermand.tools.sql.dialects.base import CATALOG, ForeignKey, IgnoredChangePatterns, SqlDialect, TableMetadata


def _name(oid: str) -> str:
    """SQL for a table's name without quotes; with its schema unless that is on the search path."""
    return f"array_to_string(parse_ident({oid}::regclass::text), '.')"


# A catalog row gets a new xmin whenever a migration changes it.
_TABLE = f"""
SELECT {_name("t.oid")} AS name,
       concat(t.xmin, array(SELECT xmin FROM pg_attribute WHERE attrelid = t.oid ORDER BY attnum),
              array(SELECT xmin FROM pg_trigger WHERE tgrelid = t.oid ORDER BY tgname),
              array(SELECT indexrelid FROM pg_index WHERE indrelid = t.oid ORDER BY 1)) AS version,
       NOT (relhasrules OR relrowsecurity OR relhassubclass)
       AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = t.oid AND NOT tgisinternal)
       AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = t.oid AND NOT convalidated)
       AND has_table_privilege(t.oid, 'INSERT') AND has_table_privilege(t.oid, 'DELETE') AS plain
FROM pg_class t WHERE t.oid = %s"""  # noqa: S608 - made of constants

_FOREIGN_KEYS = f"""
SELECT {_name("conrelid")},
       array(SELECT attname::text FROM pg_attribute WHERE attrelid = conrelid AND attnum = ANY (conkey)
             ORDER BY array_position(conkey, attnum)),
       {_name("confrelid")},
       array(SELECT attname::text FROM pg_attribute WHERE attrelid = confrelid AND attnum = ANY (confkey)
             ORDER BY array_position(confkey, attnum)),
       CASE WHEN to_jsonb(k) ->> 'confdelsetcols' IS NULL THEN confdeltype::text ELSE 'partial' END, confupdtype::text
FROM pg_constraint k WHERE contype = 'f' AND conparentid = 0 AND to_regclass(%s) IN (conrelid, confrelid)
ORDER BY oid"""  # noqa: S608 - made of constants

_UNIQUE_INDEXES = "SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indisunique AND indrelid = to_regclass(%s)"

# The rows that this connection has written, by table; partitions count for their parent. The catalogs are included,
# because their writes reveal DDL, TRUNCATE and large objects.
_WRITES = f"""
SELECT {_name("coalesce(pg_partition_root(oid)::oid, oid)")}, sum(writes)::bigint
FROM (SELECT oid, pg_stat_get_xact_tuples_inserted(oid) + pg_stat_get_xact_tuples_updated(oid)
                  + pg_stat_get_xact_tuples_deleted(oid) AS writes
      FROM pg_class WHERE relkind = 'r' AND relpersistence != 't') counted
WHERE writes > 0 GROUP BY 1"""  # noqa: S608 - made of constants

_ACTIONS = {
    "a": "NO ACTION",
    "r": "RESTRICT",
    "c": "CASCADE",
    "n": "SET NULL",
    "d": "SET DEFAULT",
    "partial": "SET (columns)",
}


class PostgreSqlDialect(SqlDialect):
    """A transaction on PostgreSQL."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection)
        self._writes_before = Counter[str]()

    @override
    @classmethod
    def engine(cls, url: URL, **options: object) -> Engine:
        # A prepared statement fails after a migration has changed the type of its result.
        unprepared = {"prepare_threshold": None} if url.get_driver_name() == "psycopg" else {}
        return super().engine(url, isolation_level="READ COMMITTED", connect_args=unprepared, **options)

    @override
    def begin(self, *, writes: bool) -> None:
        if not writes:
            self.connection.exec_driver_sql("SET TRANSACTION READ ONLY")

    @override
    def identify(self, name: str) -> TableMetadata | None:
        oid = self.connection.exec_driver_sql("SELECT to_regclass(%s)::oid", (self.quoted(name),)).scalar()
        if oid is None:
            return None
        # Even a read of no rows takes a lock, for which a migration has to wait until the transaction ends.
        self.connection.exec_driver_sql(f"SELECT FROM {self.quoted(name)} LIMIT 0")
        table = self.connection.exec_driver_sql(_TABLE, (oid,)).one()
        return TableMetadata(table.name, table.version, plain=table.plain)

    @override
    def foreign_keys(self, name: str) -> list[ForeignKey]:
        keys = self.connection.exec_driver_sql(_FOREIGN_KEYS, (self.quoted(name),))
        return [
            ForeignKey(child, tuple(columns), parent, tuple(referred), _ACTIONS[on_delete], _ACTIONS[on_update])
            for child, columns, parent, referred, on_delete, on_update in keys
        ]

    @override
    def unique_indexes(self, name: str) -> list[str]:
        return list(self.connection.exec_driver_sql(_UNIQUE_INDEXES, (self.quoted(name),)).scalars())

    @override
    def watch(self) -> None:
        # The counts include earlier transactions of this connection until the server has collected them.
        self._writes_before = self._writes()

    @override
    def uncaptured_writes(self, harmless: IgnoredChangePatterns) -> list[str]:
        # Deferred triggers would otherwise run after the count.
        self.connection.exec_driver_sql("SET CONSTRAINTS ALL IMMEDIATE")
        surplus = self._writes()
        surplus.subtract(self._writes_before + self.accounted)

        uncaptured: list[str] = []
        for table, rows in sorted(surplus.items()):
            # Fewer writes than were captured means that the images are wrong, which no declaration makes harmless.
            has_too_few = rows < 0
            has_too_many = rows > 0 and table not in harmless
            if has_too_few or has_too_many:
                uncaptured.append(CATALOG if table.startswith("pg_") else table)
        return uncaptured

    @override
    def exact(self, column: ColumnElement[object]) -> ColumnElement[object]:
        # The text form of a value is exact, and accepted for every type.
        return cast(column, Text)  # pyright: ignore[reportReturnType] - ColumnElement is invariant

    @override
    def defer_constraints(self) -> None:
        self.connection.exec_driver_sql("SET CONSTRAINTS ALL DEFERRED")

    @override
    def reinsert(self, table: Table, values: Mapping[str, BindParameter[object]]) -> None:
        # A key that is GENERATED ALWAYS can be written only with OVERRIDING SYSTEM VALUE.
        columns = ", ".join(map(self.connection.dialect.identifier_preparer.quote, values))
        placeholders = ", ".join(["%s"] * len(values))
        self.connection.exec_driver_sql(
            f"INSERT INTO {self.quoted(table.fullname)} ({columns}) OVERRIDING SYSTEM VALUE VALUES ({placeholders})",  # noqa: S608 - quoted names
            tuple(parameter.value for parameter in values.values()),
        )

    def _writes(self) -> Counter[str]:
        """The number of rows that this connection has written to each table, by the server's count."""
        return Counter({row[0]: row[1] for row in self.connection.exec_driver_sql(_WRITES)})
