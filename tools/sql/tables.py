"""The tables of a database as it defines them now, and how to read the images of their rows.

The tables belong to another program, which may migrate them while a worker runs. Reading a table's definition takes
many queries, so definitions are cached. Each transaction asks only for the table's version, and reads the definition
again if the version has changed.
"""

import re
import warnings
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from sqlalchemy import (
    JSON,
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
    column,
    event,
    inspect,
    select,
    type_coerce,
)
from sqlalchemy.engine import Inspector
from sqlalchemy.engine.interfaces import ReflectedColumn
from sqlalchemy.exc import SAWarning

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.masking import without_password
from countermand.tools.sql.dialects.base import ForeignKey, IgnoredChangePatterns, SqlDialect, TableMetadata
from countermand.tools.sql.row_images import RawColumnType, RowImage, matches, only_columns, to_image_value


@dataclass(frozen=True)
class TableDefinition:
    """A table's definition at one version of its schema.

    Attributes:
        parents: The foreign keys by which this table refers to others.
        children: The foreign keys by which other tables refer to this one.
        unique_indexes: The table's ``CREATE UNIQUE INDEX`` statements.
    """

    version: TableMetadata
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
        """The kind of value in each column. Widening a type, as from ``int`` to ``bigint``, keeps the kind."""
        return {column.name: _kind(column) for column in self.table.columns}

    @cached_property
    def unique(self) -> dict[tuple[str, ...], set[str]]:
        """Maps each group of columns whose values are unique to the columns in the condition of its partial index.

        ``CREATE UNIQUE INDEX ON users (lower(email)) WHERE NOT deleted`` gives ``{("email",): {"deleted"}}``.
        """
        constraints = [constraint for constraint in self.table.constraints if isinstance(constraint, UniqueConstraint)]
        indexes = [index for index in self.table.indexes if index.unique and index.columns]
        declared = {tuple(unique.columns.keys()) for unique in (*constraints, *indexes)}
        # The columns to which a foreign key refers are unique too, and its references lock their values.
        referred = {foreign_key.referred for foreign_key in self.children}
        conditions_by_group = {columns: set[str]() for columns in declared | referred}

        # SQLAlchemy does not know the columns in an index's expressions, so they are read from its SQL.
        for statement in self.unique_indexes:
            after_table_name = statement.partition("(")[2]
            indexed, *conditions = re.split(r"(?i)\b(?:WHERE|INCLUDE)\b", after_table_name)
            columns = self._columns_named_in(indexed)
            # The primary key needs no entry, because the row's own lock covers it.
            if not columns or set(columns) == set(self.key):
                continue
            in_conditions = conditions_by_group.setdefault(columns, set())
            for condition in conditions:
                in_conditions.update(self._columns_named_in(condition))
        return conditions_by_group

    def _columns_named_in(self, sql: str) -> tuple[str, ...]:
        """The columns whose names occur in SQL as a word, other than in ``::name``, ``'name'`` or ``name(...)``."""
        return tuple(name for name in self.stored if re.search(rf"(?i)(?<![\w:']){re.escape(name)}(?![\w(])", sql))


@dataclass(frozen=True)
class RowId:
    """Identifies a row by the name of its table and its primary key."""

    table: str
    key: RowImage


class TableCatalog:
    """The tables that one transaction uses.

    Args:
        dialect: The transaction.
        cache: Definitions that earlier transactions read; each is used until a migration changes its table.
        harmless: What the tool may leave behind.

    Attributes:
        locked: The rows that the transaction has locked. If the call is refused, ``check_refusal`` looks for other
            sagas' locks on them.
    """

    def __init__(self, dialect: SqlDialect, cache: dict[str, TableDefinition], harmless: IgnoredChangePatterns) -> None:
        self.dialect = dialect
        self.connection = dialect.connection
        self.harmless = harmless
        self.locked: list[RowId] = []
        self._cache = cache
        # No migration can change these until the transaction ends; see ``SqlDialect.identify``.
        self._current: dict[str, TableDefinition] = {}

    def get(self, name: str) -> TableDefinition:
        """Return a table by name, or by ``schema.name``. Raises ``ToolRefused`` if the table does not exist."""
        if name in self._current:
            return self._current[name]

        version = self.dialect.identify(name)
        if version is None:
            raise self._no_such_table(name)

        definition = self._cache.get(version.name)
        if definition is None or definition.version != version:
            definition = self._reflect(version)
            self._cache[version.name] = definition
        self._current[name] = definition
        return definition

    def writable(self, name: str) -> TableDefinition:
        """A table whose changes can be undone. Raises ``ToolRefused`` for any other."""
        definition = self.get(name)
        if not definition.key:
            raise ToolRefused(f"{name} has no primary key: an undo could not find its rows")
        if definition.version.unwritable:
            raise ToolRefused(f"a change to {name} could not be undone: {definition.version.unwritable}")
        return definition

    def without_harmless(self, table: str, image: RowImage) -> RowImage:
        """Return an image without the columns that the tool has declared ``harmless``, which an undo ignores."""
        return only_columns(image, self.significant(table, image))

    def significant(self, table: str, columns: Iterable[str]) -> list[str]:
        """Return the columns that the tool has not declared ``harmless``, each once."""
        return [name for name in dict.fromkeys(columns) if f"{table}.{name}" not in self.harmless]

    def image(self, definition: TableDefinition, key: RowImage, *, deleting: bool = False) -> RowImage | None:
        """Lock and read a row; None if it does not exist."""
        images = self.images(definition, definition.table, matches(definition.table, key), deleting=deleting)
        return images[0] if images else None

    def images(
        self,
        definition: TableDefinition,
        source: FromClause,
        where: ColumnElement[bool],
        parameters: Mapping[str, object] | None = None,
        *,
        deleting: bool = False,
    ) -> list[RowImage]:
        """Lock the rows that meet a condition, and return their images.

        Args:
            definition: The table.
            source: The table object to which ``where`` refers. That of an ORM model may lack some of the columns.
            where: The condition.
            parameters: The values of the condition's bind parameters.
            deleting: Whether the rows are about to be deleted.
        """
        query = self._select_images(definition, source).select_from(source).where(where)
        # Only a delete takes the stronger lock, which also blocks new references to the row. If every write took
        # that lock, two orders for the same item would deadlock.
        locking = query.with_for_update(key_share=not deleting)
        images = self._read_images(definition, locking, parameters)
        self.locked += [RowId(definition.name, only_columns(image, definition.key)) for image in images]
        return images

    def referrers(self, foreign_key: ForeignKey, parent_key: RowImage) -> list[RowImage]:
        """Return the rows that refer, by ``foreign_key``, to the row with the primary key ``parent_key``."""
        child = self.get(foreign_key.child)
        # The alias is for a table that refers to itself.
        parent = self.get(foreign_key.parent).table.alias()

        # A join compares as the foreign key does, also where the columns differ in type or collation.
        pairs = zip(foreign_key.referred, foreign_key.columns, strict=True)
        joined = [parent.c[referred] == child.table.c[referring] for referred, referring in pairs]
        query = self._select_images(child, child.table).where(matches(parent, parent_key), *joined)
        return self._read_images(child, query)

    def _select_images(self, definition: TableDefinition, source: FromClause) -> Select[*tuple[Any, ...]]:
        """Build a ``SELECT`` of all stored columns, in a form that can be written back without loss."""
        known: dict[str, ColumnElement[object]] = {column.name: column for column in source.columns}
        # An ORM model may map only some of the columns, but an image needs the others too.
        columns = [known[name] if name in known else column(name, RawColumnType()) for name in definition.stored]
        return select(*(type_coerce(self.dialect.exact(column), RawColumnType()) for column in columns))

    def _read_images(
        self,
        definition: TableDefinition,
        query: Select[*tuple[Any, ...]],
        parameters: Mapping[str, object] | None = None,
    ) -> list[RowImage]:
        images: list[RowImage] = []
        for row in self.connection.execute(query, parameters):
            values = [to_image_value(value) for value in row]
            images.append(dict(zip(definition.stored, values, strict=True)))
        return images

    def _reflect(self, version: TableMetadata) -> TableDefinition:
        """Read a table's definition from the database's catalog."""
        metadata = MetaData()
        event.listen(metadata, "column_reflect", _adjust_column_type)
        schema, _, name = version.name.rpartition(".")
        # SQLAlchemy warns of a column's type or an index's expression that it does not know. Images need neither.
        with warnings.catch_warnings(action="ignore", category=SAWarning):
            table = Table(name, metadata, schema=schema or None, autoload_with=self.connection, resolve_fks=False)

        foreign_keys = self.dialect.foreign_keys(version.name)
        return TableDefinition(
            version,
            table,
            parents=tuple(key for key in foreign_keys if key.child == version.name),
            children=tuple(key for key in foreign_keys if key.parent == version.name),
            unique_indexes=tuple(self.dialect.unique_indexes(version.name)),
        )

    def _no_such_table(self, name: str) -> ToolRefused:
        schema = name.rpartition(".")[0] or None
        existing = ", ".join(inspect(self.connection).get_table_names(schema))
        database = without_password(str(self.connection.engine.url))
        return ToolRefused(f"{database} has no table {name!r}; its tables: {existing or 'none'}")


def _kind(column: ColumnElement[object]) -> str:
    """The name of the Python type of a column's values; ``object`` if SQLAlchemy does not know that type."""
    try:
        return column.type.python_type.__name__
    except NotImplementedError:
        return object.__name__


def _adjust_column_type(inspector: Inspector, _table: Table, column: ReflectedColumn) -> None:
    """Change the type that SQLAlchemy has reflected for a column, where its conversions would surprise a tool."""
    column_type = column["type"]
    if isinstance(column_type, JSON):
        # By default, None would be written as JSON's null instead of SQL's NULL.
        column_type.none_as_null = True
    elif inspector.dialect.name == "sqlite" and isinstance(column_type, Numeric | Date | DateTime | Time):
        # SQLite has no such types: a column holds whatever text or number was written.
        column["type"] = RawColumnType()
