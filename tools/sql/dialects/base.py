"""``SqlDialect``: what the SQL tools need to know from a database, within one transaction.

Above all, they must detect writes that were not captured, because an undo would leave them behind. If a call
updates one row of ``orders`` and a trigger adds a row to ``log``, then ``accounted`` has ``{"orders": 1}``, while the
database has counted a write to ``log`` too. ``uncaptured_writes`` reports that difference.
"""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import groupby
from typing import ClassVar

from pydantic_core import to_json
from sqlalchemy import URL, BindParameter, ColumnElement, Connection, Engine, Table, create_engine

CATALOG = "the catalog"
"""The name under which ``uncaptured_writes`` reports a write to the database's system tables."""

PASSIVE = frozenset({"NO ACTION", "RESTRICT"})
"""The actions of a foreign key that change no row."""


@dataclass(frozen=True)
class ForeignKey:
    """``columns`` of the table ``child`` refer to the columns ``referred`` of the table ``parent``."""

    child: str
    columns: tuple[str, ...]
    parent: str
    referred: tuple[str, ...]
    on_delete: str
    on_update: str


def from_column_pairs(pairs: Iterable[Sequence[str]]) -> list[ForeignKey]:
    """Build foreign keys from the rows of a catalog, which has one row for each column of a key.

    A row is (child, constraint, parent, on delete, on update, column, referred column). The rows of one key must be
    adjacent, and in the order of its columns.
    """
    keys: list[ForeignKey] = []
    for constraint, group in groupby(pairs, lambda pair: pair[:5]):
        child, _name, parent, on_delete, on_update = constraint
        rows = list(group)
        columns = tuple(row[5] for row in rows)
        referred = tuple(row[6] for row in rows)
        keys.append(ForeignKey(child, columns, parent, referred, on_delete, on_update))
    return keys


@dataclass(frozen=True)
class TableMetadata:
    """A table as it is defined now.

    Attributes:
        name: The same for every spelling, such as ``orders`` for ``public.orders``.
        version: Changes with the table's columns, and with the foreign keys from and to it.
        plain: Whether a statement does what it says: no trigger, rule, policy or missing privilege interferes.
        unwritable: Why its changes can't be captured; empty if they can.
    """

    name: str
    version: str
    plain: bool
    unwritable: str = ""


@dataclass(frozen=True)
class IgnoredChangePatterns:
    """Patterns of tables (``audit_log``) and columns (``*.updated_at``) whose changes may outlast an undo."""

    patterns: tuple[str, ...] = ()

    def __contains__(self, name: str) -> bool:
        """Whether a pattern matches a table or a ``table.column``."""
        return any(fnmatchcase(name, pattern) for pattern in self.patterns)


class SqlDialect(ABC):
    """One transaction's view of its database.

    Attributes:
        accounted: The number of row writes since ``watch`` that were captured or made by an undo, by table.
    """

    names_violations: ClassVar[bool] = True
    """Whether the error for a violated foreign key names the table."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection
        self.accounted = Counter[str]()

    @classmethod
    def engine(cls, url: URL, **options: object) -> Engine:
        """Create an engine whose JSON columns accept pydantic models, and whose errors do not quote parameters."""
        return create_engine(url, pool_pre_ping=True, hide_parameters=True, json_serializer=_to_json, **options)

    @abstractmethod
    def begin(self, *, writes: bool) -> None:
        """Start the transaction; the database itself rejects any write unless ``writes``."""

    @abstractmethod
    def identify(self, name: str) -> TableMetadata | None:
        """Look a table up, and keep migrations away from it until the transaction ends. None if it does not exist."""

    @abstractmethod
    def foreign_keys(self, name: str) -> list[ForeignKey]:
        """The foreign keys from and to a table, in all schemas."""

    @abstractmethod
    def watch(self) -> None:
        """Begin to observe writes, for ``uncaptured_writes``."""

    @abstractmethod
    def uncaptured_writes(self, harmless: IgnoredChangePatterns) -> list[str]:
        """The tables or columns whose writes since ``watch`` differ from those that are accounted for."""

    def unique_indexes(self, name: str) -> Sequence[str]:  # noqa: ARG002 - for subclasses
        """A table's ``CREATE UNIQUE INDEX`` statements; SQLAlchemy does not know the columns of their expressions."""
        return ()

    def exact(self, column: ColumnElement[object]) -> ColumnElement[object]:
        """Return an expression that reads a column so that its value can be written back without loss."""
        return column

    def defer_constraints(self) -> None:  # noqa: B027 - only PostgreSQL has anything to do
        """Check constraints as late as their definitions allow."""

    def reinsert(self, table: Table, values: Mapping[str, BindParameter[object]]) -> None:
        """Insert a row with all its former values, including generated keys."""
        self.connection.execute(table.insert().values(dict(values)))

    def quoted(self, name: str) -> str:
        """Quote ``table`` or ``schema.table`` for use in a SQL statement."""
        quote = self.connection.dialect.identifier_preparer.quote
        return ".".join(quote(part) for part in name.split("."))


def _to_json(value: object) -> str:
    return to_json(value).decode()
