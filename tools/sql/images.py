"""Row images: the exact contents of rows before a change, and which call last wrote each row.

The values are the database's own, not Python's: they survive a round trip in any type that the database knows.
"""

import hashlib
import json
from datetime import timedelta
from typing import Any

from pydantic import JsonValue
from sqlalchemy import (
    Column,
    ColumnElement,
    Connection,
    MetaData,
    Table,
    Text,
    and_,
    cast,
    literal,
    select,
    type_coerce,
)
from sqlalchemy.types import String, UserDefinedType
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import Frozen

MAX_KEY = 400
"""Characters of an idempotency key, and of a row's primary key as JSON. MySQL limits an index to 3,072 bytes."""

BOOKKEEPING = MetaData()


def key_text(length: int = MAX_KEY) -> String:
    """The type of a key. MySQL would otherwise ignore case and trailing spaces."""
    return String(length).with_variant(String(length, collation="utf8mb4_bin"), "mysql", "mariadb")


VERSIONS = Table(
    "countermand_rows",
    BOOKKEEPING,
    Column("table_name", key_text(200), primary_key=True),
    Column("row_key", key_text(), primary_key=True),
    Column("writer", key_text(), nullable=False),
    Column("digest", String(64), nullable=False),
)
"""The last call that wrote each row, and the digest of what it wrote. Another program's change makes them differ."""


class AsStored(UserDefinedType[object]):
    """A value exactly as the driver returns it."""

    cache_ok = True

    @override
    def bind_processor(self, dialect: object) -> Any:
        return _plain


class RowImage(Frozen):
    """A row before a change.

    Attributes:
        table: The table's name, with its schema if it has one.
        key: The primary key, by column.
        row: The contents by column; None if the row did not exist.
        writer: The call that had written these contents; empty if it was another program.
    """

    table: str
    key: dict[str, JsonValue]
    row: dict[str, JsonValue] | None
    writer: str

    @property
    def name(self) -> str:
        """The row in a message: ``orders 17``."""
        return f"{self.table} {', '.join(map(str, self.key.values()))}"


def read_image(connection: Connection, table: Table, where: ColumnElement[bool]) -> dict[str, JsonValue] | None:
    """The contents of a row, which stays locked until the transaction ends; None if it does not exist."""
    # PostgreSQL's text form of a value is exact, and accepted for every type.
    as_text = connection.dialect.name == "postgresql"
    stored = [
        (cast(column, Text) if as_text else type_coerce(column, AsStored())).label(column.name)
        for column in table.columns
        if column.computed is None
    ]
    row = connection.execute(select(*stored).where(where).with_for_update()).mappings().first()
    return None if row is None else {name: _encoded(value) for name, value in row.items()}


def key_of(table: Table, row: dict[str, JsonValue]) -> dict[str, JsonValue]:
    """The primary key in a row's contents."""
    return {column.name: row[column.name] for column in table.primary_key}


def record_change(
    connection: Connection,
    table: Table,
    before: dict[str, JsonValue] | None,
    after: dict[str, JsonValue] | None,
    by: str,
) -> RowImage:
    """Set a row's last writer after a change, and return the image from before."""
    key = key_of(table, after or before or {})
    version = _version(connection, table, key)
    writer = version[0] if version and version[1] == _digest(before) else ""
    _set_version(connection, table, key, by, after)
    return RowImage(table=table.fullname, key=key, row=before, writer=writer)


def restore(connection: Connection, table: Table, image: RowImage, writer: str) -> None:
    """Restore a row as it was before a change by ``writer``.

    Raises:
        ToolRefused: The row was changed since.
    """
    where = and_(*(table.c[name] == _bound(value) for name, value in image.key.items()))
    current, version = read_image(connection, table, where), _version(connection, table, image.key)
    if version != (writer, _digest(current)):
        by = version[0] if version and version[0] not in {"", writer} else "another program"
        raise ToolRefused(f"{image.name} was changed since by {by}; nothing was restored")
    if image.row is None:
        connection.execute(table.delete().where(where))
    else:
        change = table.insert() if current is None else table.update().where(where)
        connection.execute(change.values({name: _bound(value) for name, value in image.row.items()}))
    # Read again: a trigger may have changed what was restored.
    _set_version(connection, table, image.key, image.writer, read_image(connection, table, where))


def _version(connection: Connection, table: Table, key: dict[str, JsonValue]) -> tuple[str, str] | None:
    row = connection.execute(select(VERSIONS.c.writer, VERSIONS.c.digest).where(_is_row(table, key))).first()
    return None if row is None else (row.writer, row.digest)


def _set_version(
    connection: Connection, table: Table, key: dict[str, JsonValue], writer: str, row: dict[str, JsonValue] | None
) -> None:
    values = {"writer": writer, "digest": _digest(row)}
    if not connection.execute(VERSIONS.update().where(_is_row(table, key)).values(values)).rowcount:
        connection.execute(VERSIONS.insert().values(table_name=table.fullname, row_key=json.dumps(key), **values))


def _is_row(table: Table, key: dict[str, JsonValue]) -> ColumnElement[bool]:
    return and_(VERSIONS.c.table_name == table.fullname, VERSIONS.c.row_key == json.dumps(key))


def _digest(row: dict[str, JsonValue] | None) -> str:
    return hashlib.sha256(json.dumps(row, sort_keys=True).encode()).hexdigest()


def _encoded(value: object) -> JsonValue:
    plain = _plain(value)
    return {"hex": plain.hex()} if isinstance(plain, bytes) else plain


def _bound(value: JsonValue) -> ColumnElement[object]:
    return literal(bytes.fromhex(str(value["hex"])) if isinstance(value, dict) else value, AsStored())


def _plain(value: object) -> int | float | str | bytes | None:
    """A value that every driver accepts; dates and decimals as text."""
    if value is None or isinstance(value, int | float | str | bytes):
        return value
    if isinstance(value, timedelta):
        # MySQL returns a time of day as an interval.
        seconds = value // timedelta(seconds=1)
        return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}.{value.microseconds:06}"
    return str(value)
