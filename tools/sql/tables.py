"""The tables of a database as it defines them now, and the images of their rows."""

import re
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from decimal import MAX_PREC, Context, Decimal
from functools import cached_property
from typing import Any

from pydantic import ConfigDict, JsonValue
from sqlalchemy import (
    JSON,
    BindParameter,
    ColumnElement,
    Date,
    DateTime,
    FromClause,
    MetaData,
    Numeric,
    Select,
    Table,
    Time,
    UniqueConstraint,
    and_,
    column,
    event,
    inspect,
    literal,
    select,
    type_coerce,
)
from sqlalchemy.engine import Inspector
from sqlalchemy.engine.interfaces import ReflectedColumn
from sqlalchemy.exc import SAWarning
from sqlalchemy.types import UserDefinedType
from typing_extensions import override

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.masking import without_password
from countermand.saga.model.types import Frozen
from countermand.tools.sql.dialects.base import Dialect, ForeignKey, Harmless, TableVersion

Image = dict[str, JsonValue]
"""Stored values by column."""

EXACT = Context(prec=MAX_PREC, traps=[])
"""Adds and subtracts without rounding."""


# Row images: the exact contents of rows before and after a change.
#
# The values are the database's own, not Python's: they survive a round trip in any type that the database knows.


class Change(Frozen):
    """One write to one row.

    Attributes:
        table: The table's name, with its schema if it needs one.
        key: The primary key.
        before: The whole row; None for an insert.
        after: The whole row; None for a delete.
        written: The columns that were set or that changed.
        kinds: The kind of value that each of them held, such as ``int``.
        counted: Whether amounts were added to these columns. The undo subtracts them, whatever was added since.
        cascaded: The changes that ``ON UPDATE CASCADE`` made, and reverses with the undo.
    """

    model_config = ConfigDict(ser_json_inf_nan="constants")

    table: str
    key: Image
    before: Image | None
    after: Image | None
    written: tuple[str, ...]
    kinds: dict[str, str]
    counted: bool = False
    cascaded: tuple["Change", ...] = ()

    @property
    def name(self) -> str:
        """The row in a message: ``orders 17``."""
        return row_name(self.table, self.key.values())

    @property
    def amounts(self) -> dict[str, Decimal]:
        """What was added to each counter."""
        if not (self.counted and self.before and self.after):
            return {}
        return {name: EXACT.subtract(number(self.after[name]), number(self.before[name])) for name in self.written}

    def affects(self, columns: Sequence[str]) -> bool:
        """Whether a value of these columns appears, changes or disappears."""
        return part(self.before or {}, columns) != part(self.after or {}, columns)

    def inverse(self) -> "Change":
        """The change that the undo makes."""
        return self.model_copy(update={"before": self.after, "after": self.before})


class AsStored(UserDefinedType[object]):
    """A value exactly as the driver returns it."""

    cache_ok = True

    @override
    def bind_processor(self, dialect: object) -> Any:
        return _plain


def row_name(table: str, key: Iterable[object]) -> str:
    """Name a row by its table and key, for messages."""
    return f"{table} {', '.join(map(str, key))}"


def part(image: Image, columns: Iterable[str]) -> Image:
    """Return an image restricted to ``columns``, skipping any that it lacks, as it may after a migration."""
    return {name: image[name] for name in columns if name in image}


def differing(expected: Image, actual: Image) -> list[str]:
    """The columns of both images that have different values."""
    return [name for name, value in part(expected, actual).items() if actual[name] != value]


def number(value: object) -> Decimal:
    """A stored value as a number; NaN if it is none."""
    return EXACT.create_decimal(str(value))


def plus(value: JsonValue, amount: Decimal) -> JsonValue:
    """A stored number plus an amount. In decimal arithmetic, so that subtracting the amount restores a float too."""
    total = EXACT.add(number(value), amount)
    if isinstance(value, str):
        return f"{total:f}"
    return int(total) if isinstance(value, int) and total == total.to_integral_value() else float(total)


def encoded(value: object) -> JsonValue:
    """Convert a value from the driver to the JSON form that an image stores."""
    plain = _plain(value)
    return {"hex": plain.hex()} if isinstance(plain, bytes) else plain


def bound(image: Image) -> dict[str, BindParameter[object]]:
    """Convert an image's values to bind parameters for a statement."""
    return {
        name: literal(bytes.fromhex(str(value["hex"])) if isinstance(value, dict) else value, AsStored())
        for name, value in image.items()
    }


def _plain(value: object) -> int | float | str | bytes | None:
    """Convert a value to a type that every driver accepts; dates and decimals become text."""
    if value is None or isinstance(value, int | float | str | bytes):
        return value
    if isinstance(value, timedelta):
        # MySQL returns a time of day as an interval.
        seconds = value // timedelta(seconds=1)
        return f"{seconds // 3600}:{seconds // 60 % 60:02}:{seconds % 60:02}.{value.microseconds:06}"
    return str(value)


@dataclass(frozen=True)
class Definition:
    """A table's definition at one version of its schema.

    Attributes:
        parents: Its own foreign keys.
        children: The foreign keys that refer to it.
        unique_indexes: Its ``CREATE UNIQUE INDEX`` statements.
    """

    version: TableVersion
    table: Table
    parents: tuple[ForeignKey, ...]
    children: tuple[ForeignKey, ...]
    unique_indexes: tuple[str, ...]

    @property
    def name(self) -> str:
        """The table's name, with its schema if it needs one."""
        return self.version.name

    @cached_property
    def key(self) -> list[str]:
        """The columns of the primary key."""
        return [column.name for column in self.table.primary_key]

    @cached_property
    def stored(self) -> list[str]:
        """The columns of an image: all that the database does not compute."""
        return [column.name for column in self.table.columns if column.computed is None]

    @cached_property
    def kinds(self) -> dict[str, str]:
        """The kind of value in each column. Widening a type does not change it."""
        return {column.name: _kind(column) for column in self.table.columns}

    @cached_property
    def unique(self) -> dict[tuple[str, ...], set[str]]:
        """The sets of columns whose values identify a row, each with the columns in the condition of its index."""
        constraints = [constraint for constraint in self.table.constraints if isinstance(constraint, UniqueConstraint)]
        indexes = [index for index in self.table.indexes if index.unique and index.columns]
        declared = {tuple(unique.columns.keys()) for unique in (*constraints, *indexes)}
        unique = {columns: set[str]() for columns in declared | {foreign_key.referred for foreign_key in self.children}}
        for statement in self.unique_indexes:
            indexed, *conditions = re.split(r"(?i)\b(?:WHERE|INCLUDE)\b", statement.partition("(")[2])
            # The row's own mark covers its key.
            if (columns := self._named_in(indexed)) and set(columns) != set(self.key):
                unique.setdefault(columns, set()).update(*map(self._named_in, conditions))
        return unique

    def _named_in(self, sql: str) -> tuple[str, ...]:
        return tuple(name for name in self.stored if re.search(rf"(?i)(?<![\w:']){re.escape(name)}(?![\w(])", sql))


class Tables:
    """The tables that one transaction uses.

    Args:
        dialect: The transaction.
        cache: Definitions that earlier transactions read; each is used until a migration changes its table.
        harmless: What the tool may leave behind.

    Attributes:
        locked: The table and key of each row that the transaction has locked.
    """

    def __init__(self, dialect: Dialect, cache: dict[str, Definition], harmless: Harmless) -> None:
        self.dialect, self.connection, self.harmless = dialect, dialect.connection, harmless
        self.locked: list[tuple[str, Image]] = []
        self._cache = cache
        self._current: dict[str, Definition] = {}

    def get(self, name: str) -> Definition:
        """A table by name, or by ``schema.name``. Raises ``ToolRefused`` if it does not exist."""
        if name not in self._current:
            version = self.dialect.identify(name)
            if version is None:
                existing = ", ".join(inspect(self.connection).get_table_names(name.rpartition(".")[0] or None))
                where = without_password(str(self.connection.engine.url))
                raise ToolRefused(f"{where} has no table {name!r}; its tables: {existing or 'none'}")
            definition = self._cache.get(version.name)
            if definition is None or definition.version != version:
                definition = self._cache[version.name] = self._reflect(version)
            self._current[name] = definition
        return self._current[name]

    def writable(self, name: str) -> Definition:
        """A table whose changes can be undone. Raises ``ToolRefused`` for any other."""
        definition = self.get(name)
        if not definition.key:
            raise ToolRefused(f"{name} has no primary key: an undo could not find its rows")
        if definition.version.unwritable:
            raise ToolRefused(f"a change to {name} could not be undone: {definition.version.unwritable}")
        return definition

    def significant(self, table: str, image: Image) -> Image:
        """An image without its harmless columns."""
        return {name: value for name, value in image.items() if f"{table}.{name}" not in self.harmless}

    def image(self, definition: Definition, key: Image, *, deleting: bool = False) -> Image | None:
        """Lock and read a row; None if it does not exist."""
        images = self.images(definition, definition.table, matches(definition.table, key), deleting=deleting)
        return images[0] if images else None

    def images(
        self,
        definition: Definition,
        source: FromClause,
        where: ColumnElement[bool],
        parameters: Mapping[str, object] | None = None,
        *,
        deleting: bool = False,
    ) -> list[Image]:
        """Lock and read rows. ``source`` is the table as ``where`` knows it, which may lack some of its columns."""
        # Only a delete has to keep new references away. Otherwise two orders for the same item would deadlock.
        rows = self._select(definition, source).select_from(source).where(where)
        images = self._read(definition, rows.with_for_update(key_share=not deleting), parameters)
        self.locked += [(definition.name, part(image, definition.key)) for image in images]
        return images

    def referrers(self, foreign_key: ForeignKey, parent_key: Image) -> list[Image]:
        """The rows that refer to a row."""
        child, parent = self.get(foreign_key.child), self.get(foreign_key.parent).table.alias()
        pairs = zip(foreign_key.referred, foreign_key.columns, strict=True)
        # A join compares as the foreign key does, also where the columns differ in type or collation.
        joined = [parent.c[referred] == child.table.c[own] for referred, own in pairs]
        return self._read(child, self._select(child, child.table).where(matches(parent, parent_key), *joined))

    def _select(self, definition: Definition, source: FromClause) -> Select[*tuple[Any, ...]]:
        known: dict[str, ColumnElement[object]] = {column.name: column for column in source.columns}
        columns = [known[name] if name in known else column(name, AsStored()) for name in definition.stored]
        return select(*(type_coerce(self.dialect.exact(column), AsStored()) for column in columns))

    def _read(
        self, definition: Definition, rows: Select[*tuple[Any, ...]], parameters: Mapping[str, object] | None = None
    ) -> list[Image]:
        result = self.connection.execute(rows, parameters)
        return [dict(zip(definition.stored, map(encoded, row), strict=True)) for row in result]

    def _reflect(self, version: TableVersion) -> Definition:
        metadata = MetaData()
        event.listen(metadata, "column_reflect", _adjust)
        schema, _, name = version.name.rpartition(".")
        # Images do not depend on SQLAlchemy knowing a column's type or an index's expression.
        with warnings.catch_warnings(action="ignore", category=SAWarning):
            table = Table(name, metadata, schema=schema or None, autoload_with=self.connection, resolve_fks=False)
        foreign_keys = self.dialect.foreign_keys(version.name)
        parents = tuple(key for key in foreign_keys if key.child == version.name)
        children = tuple(key for key in foreign_keys if key.parent == version.name)
        return Definition(version, table, parents, children, tuple(self.dialect.unique_indexes(version.name)))


def matches(table: FromClause, image: Image) -> ColumnElement[bool]:
    """The condition that a row has these stored values."""
    return and_(*(type_coerce(table.c[name], AsStored()) == value for name, value in bound(image).items()))


def _kind(column: ColumnElement[object]) -> str:
    try:
        return column.type.python_type.__name__
    except NotImplementedError:
        return object.__name__


def _adjust(inspector: Inspector, _table: Table, column: ReflectedColumn) -> None:
    kind = column["type"]
    if isinstance(kind, JSON):
        kind.none_as_null = True
    elif inspector.dialect.name == "sqlite" and isinstance(kind, Numeric | Date | DateTime | Time):
        # SQLite has no such types: a column holds whatever text or number was written.
        column["type"] = AsStored()
