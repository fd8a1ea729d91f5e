"""The tables of a database, as the database itself describes them."""

from threading import Lock

from sqlalchemy import JSON, Connection, Date, DateTime, MetaData, Numeric, Table, Time, event, inspect
from sqlalchemy.engine import Inspector
from sqlalchemy.engine.interfaces import ReflectedColumn
from sqlalchemy.exc import NoSuchTableError

from countermand.saga.model.errors import ToolRefused
from countermand.tools.sql.images import AsStored


class Tables:
    """Reads each table's definition once per process."""

    def __init__(self) -> None:
        self._known = MetaData()
        self._lock = Lock()
        event.listen(self._known, "column_reflect", _adjust)

    def get(self, connection: Connection, name: str) -> Table:
        """A table by name, or by ``schema.name``. Raises ``ToolRefused`` if it does not exist."""
        schema, _, plain = name.rpartition(".")
        with self._lock:
            try:
                return Table(plain, self._known, schema=schema or None, autoload_with=connection)
            except NoSuchTableError:
                existing = ", ".join(inspect(connection).get_table_names(schema=schema or None)) or "none"
                where = connection.engine.url.render_as_string(hide_password=True)
                raise ToolRefused(f"{where} has no table {name!r}; its tables: {existing}") from None


def _adjust(inspector: Inspector, _table: Table, column: ReflectedColumn) -> None:
    kind = column["type"]
    if isinstance(kind, JSON):
        kind.none_as_null = True
    elif inspector.dialect.name == "sqlite" and isinstance(kind, Numeric | Date | DateTime | Time):
        # SQLite has no such types: a column holds whatever text or number was written.
        column["type"] = AsStored()
