"""``Rows``: what a tool reads and writes in its transaction."""

from collections.abc import Mapping
from typing import Any, TypeVar

from pydantic import BaseModel
from sqlalchemy import ColumnElement, Connection, Select, Table, and_, inspect, select

from countermand.saga.model.errors import ToolRefused
from countermand.tools.sql.images import RowImage, read_image, record_change
from countermand.tools.sql.tables import Tables

ModelT = TypeVar("ModelT", bound=BaseModel)


# The values of a column can have any type; a pydantic model validates them.
class Row(dict[str, Any]):
    """A row's values by column."""

    def to(self, model: type[ModelT]) -> ModelT:
        """The columns that a model has as fields, validated."""
        return model.model_validate({name: self[name] for name in model.model_fields if name in self})


class Rows:
    """The rows of a database in one transaction, by table and primary key (the value of each of its columns).

    Rows that a writing tool reads with ``get`` and ``find`` are locked until its transaction ends, so that nobody
    changes them meanwhile. Write only with ``insert``, ``update`` and ``delete``: the undo restores what they changed.

    Attributes:
        connection: The transaction. What you write with it directly is not undone.
        key: The call's idempotency key; unique, so it can identify a new row. Empty in a read.
        images: What the written rows contained before, in order.
    """

    def __init__(self, connection: Connection, tables: Tables, key: str = "") -> None:
        self.connection, self.key = connection, key
        self.images: list[RowImage] = []
        self._tables = tables

    def get(self, table: str, /, *key: object) -> Row:
        """Read a row. Raises ``ToolRefused`` if it does not exist."""
        known = self.table(table)
        matching = self._read(known, _is(known, *key))
        if not matching:
            raise _missing(table, *key)
        return matching[0]

    def find(self, table: str, /, **equal: object) -> list[Row]:
        """Read the rows with these values; all rows without any."""
        known = self.table(table)
        return self._read(known, and_(True, *(known.c[name] == value for name, value in equal.items())))

    def select(self, statement: Select[*tuple[Any, ...]]) -> list[Row]:
        """Run any SQLAlchemy ``select`` over ``table``; locks nothing."""
        return [Row(row) for row in self.connection.execute(statement).mappings()]

    def table(self, name: str) -> Table:
        """A table for ``select``, as the database describes it. Raises ``ToolRefused`` if it does not exist."""
        return self._tables.get(self.connection, name)

    def insert(self, table: str, /, **values: object) -> Row:
        """Add a row, and return it with its generated values."""
        known = self._writable(table)
        key = self.connection.execute(known.insert().values(values)).inserted_primary_key
        where = _is(known, *(key or ()))
        self._record(known, None, where)
        return self._read(known, where)[0]

    def update(self, table: str, /, *key: object, **values: object) -> Row:
        """Change a row, and return it. Raises ``ToolRefused`` if it does not exist."""
        known = self._writable(table)
        if fixed := values.keys() & {column.name for column in known.primary_key}:
            raise ToolRefused(f"{table}.{min(fixed)} is the primary key: insert a new row and delete the old one")
        where = _is(known, *key)
        before = read_image(self.connection, known, where)
        if before is None:
            raise _missing(table, *key)
        self.connection.execute(known.update().where(where).values(values))
        self._record(known, before, where)
        return self._read(known, where)[0]

    def delete(self, table: str, /, *key: object) -> None:
        """Delete a row. Raises ``ToolRefused`` if it does not exist, or if other rows refer to it."""
        known = self._writable(table)
        where = _is(known, *key)
        before = read_image(self.connection, known, where)
        if before is None:
            raise _missing(table, *key)
        self._check_unreferenced(known, self._read(known, where)[0])
        self.connection.execute(known.delete().where(where))
        self._record(known, before, where)

    def _check_unreferenced(self, table: Table, row: Row) -> None:
        """Refuse if other rows refer to this one: the database might delete them too, and the undo would not know."""
        keys = inspect(self.connection).get_multi_foreign_keys(schema=table.schema)
        for (schema, name), foreign_keys in keys.items():
            for foreign in foreign_keys:
                if foreign["referred_table"] != table.name:
                    continue
                other = self.table(f"{schema}.{name}" if schema else name)
                pairs = zip(foreign["constrained_columns"], foreign["referred_columns"], strict=True)
                if self._read(other, and_(*(other.c[column] == row[referred] for column, referred in pairs))):
                    raise ToolRefused(f"rows of {name} refer to this row of {table.name}: delete or change them first")

    def _read(self, table: Table, where: ColumnElement[bool]) -> list[Row]:
        wanted = select(table).where(where)
        return self.select(wanted.with_for_update() if self.key else wanted)

    def _record(self, table: Table, before: Mapping[str, Any] | None, where: ColumnElement[bool]) -> None:
        after = read_image(self.connection, table, where)
        given = None if before is None else dict(before)
        self.images.append(record_change(self.connection, table, given, after, self.key))

    def _writable(self, name: str) -> Table:
        table = self.table(name)
        if not self.key:
            raise ToolRefused(f'a tool with effect="read" can\'t write to {name}')
        if not table.primary_key.columns:
            raise ToolRefused(f"{name} has no primary key: an undo could not find its rows")
        return table


def _is(table: Table, *key: object) -> ColumnElement[bool]:
    columns = list(table.primary_key)
    if len(columns) != len(key):
        names = ", ".join(column.name for column in columns) or "none"
        raise ToolRefused(f"{key} is no key of {table.name}; its primary key: {names}")
    return and_(*(column == value for column, value in zip(columns, key, strict=True)))


def _missing(table: str, *key: object) -> ToolRefused:
    return ToolRefused(f"{table} {', '.join(map(str, key))} does not exist")
