"""``Rows``: what a tool reads and writes in its transaction."""

from decimal import Decimal
from typing import TYPE_CHECKING, Any, Self, TypeVar

from pydantic import BaseModel
from sqlalchemy import ColumnElement, Select, Table, and_, select

from countermand.saga.model.errors import ToolRefused
from countermand.tools.sql.capture import COUNTS
from countermand.tools.sql.row_images import as_number, as_parameters, plus, row_name, to_image_value
from countermand.tools.sql.tables import RowId, TableCatalog

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

ModelT = TypeVar("ModelT", bound=BaseModel)


# The values of a column can have any type; a pydantic model validates them.
class Row(dict[str, Any]):
    """A row's values by column."""

    def to(self, model: type[ModelT]) -> ModelT:
        """Validate the row as a pydantic model, ignoring columns for which the model has no field."""
        return model.model_validate({name: self[name] for name in model.model_fields if name in self})


class Rows:
    """The rows of a database in one transaction, by table and primary key (the value of each of its columns).

    Rows that a writing tool reads with ``get`` and ``find`` are locked until its transaction ends, so that no other
    transaction changes them meanwhile.

    Attributes:
        connection: The transaction. SQLAlchemy's ``insert``, ``update`` and ``delete`` on it are undone too; a write in
            raw SQL is refused.
        key: The call's idempotency key; unique, so it can identify a new row. Empty in a read.
    """

    def __init__(self, tables: TableCatalog, key: str = "") -> None:
        self.connection = tables.connection
        self.key = key
        self._tables = tables
        self._session: Session | None = None

    @property
    def session(self) -> "Session":
        """An ORM session in this transaction. It is committed when the tool returns, and its writes are undone too."""
        from countermand.tools.sql.orm import open_session  # noqa: PLC0415 - slow to import, and rarely needed

        if self._session is None:
            self._session = open_session(self.connection)
        return self._session

    def get(self, table: str, /, *key: object) -> Row:
        """Return the row of ``table`` with the primary key ``key``.

        Raises:
            ToolRefused: The table or the row does not exist.
        """
        known = self.table(table)
        matching = self._read(known, _has_key(known, *key))
        if not matching:
            raise _missing(table, *key)
        return matching[0]

    def find(self, table: str, /, **equal: object) -> list[Row]:
        """Return the rows of ``table`` whose columns have the given values, or all rows if none are given.

        Raises:
            ToolRefused: The table or a column does not exist.
        """
        known = self._with_columns(table, *equal)
        conditions = [known.c[name] == value for name, value in equal.items()]
        return self._read(known, and_(True, *conditions))

    def select(self, statement: Select[*tuple[Any, ...]]) -> list[Row]:
        """Run any SQLAlchemy ``select`` over ``table``; locks nothing."""
        if self._session is not None and self._session.autoflush:
            # Like a query of the ORM, this one sees the session's pending changes.
            self._session.flush()
        return [Row(row) for row in self.connection.execute(statement).mappings()]

    def table(self, name: str) -> Table:
        """Return the SQLAlchemy table with this name, as the database describes it.

        Raises:
            ToolRefused: The table does not exist.
        """
        return self._tables.get(name).table

    def insert(self, table: str, /, **values: object) -> Row:
        """Add a row with these column values to ``table``, and return it with its generated values.

        Raises:
            ToolRefused: The table or a column does not exist.
        """
        self._sync_session()
        known = self._with_columns(table, *values)
        inserted = self.connection.execute(known.insert().values(values))
        key = inserted.inserted_primary_key or ()
        return self.get(table, *key)

    def update(self, table: str, /, *key: object, **values: object) -> Row:
        """Set columns of the row with the primary key ``key``, and return the changed row.

        Other sagas that write to the row wait until this saga has ended. For a stock or a balance, use ``add``.

        Raises:
            ToolRefused: The table, the row or a column does not exist.
        """
        known = self._with_columns(table, *values)
        if values:
            self._sync_session()
            self.connection.execute(known.update().where(_has_key(known, *key)).values(values))
        return self.get(table, *key)

    def add(self, table: str, /, *key: object, **amounts: float | Decimal) -> Row:
        """Add to a row's counters, and return it. The undo subtracts the amounts, so many sagas can add at once.

        The table's constraints hold whichever of them are undone: a call that needs what an open saga has added waits
        until that saga has committed.

        Raises:
            ToolRefused: The row does not exist, or a value is not a number.
        """
        known = self._with_columns(table, *amounts)
        where = _has_key(known, *key)
        self._sync_session()

        # There is at most one row. If there is none, ``get`` refuses the call below.
        for before in self._tables.images(self._tables.get(table), known, where):
            for name, amount in amounts.items():
                are_numbers = as_number(before.get(name)).is_finite() and as_number(amount).is_finite()
                if not are_numbers:
                    raise ToolRefused(f"can't add {amount!r} to {name} of {row_name(table, key)}: both must be numbers")

            totals = {name: plus(before[name], as_number(amount)) for name, amount in amounts.items()}
            update = known.update().where(where).values(as_parameters(totals))
            # The option tells ``ChangeCapture`` that this update is an addition.
            options: dict[str, Any] = {COUNTS: tuple(amounts)}
            self.connection.execute(update.execution_options(**options))
        return self.get(table, *key)

    def delete(self, table: str, /, *key: object) -> None:
        """Delete the row with the primary key ``key``. The ``ON DELETE`` actions of foreign keys apply.

        Raises:
            ToolRefused: The table or the row does not exist.
        """
        known = self.table(table)
        self._sync_session()
        deleted = self.connection.execute(known.delete().where(_has_key(known, *key)))
        if not deleted.rowcount:
            raise _missing(table, *key)

    def __enter__(self) -> Self:
        """Begin a tool's use of the rows."""
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        """Write the pending changes of ``session``, unless the tool has failed."""
        if self._session is not None:
            with self._session:
                if failure is None:
                    self._session.commit()

    def _sync_session(self) -> None:
        """Flush and expire the ORM session before a write that bypasses it, so neither overwrites the other."""
        if self._session is not None:
            self._session.flush()
            self._session.expire_all()

    def _with_columns(self, table: str, *columns: str) -> Table:
        """Return a table, or refuse the call if the table lacks one of ``columns``."""
        known = self.table(table)
        if unknown := [name for name in columns if name not in known.c]:
            raise ToolRefused(f"{table} has no column {unknown[0]!r}; its columns: {', '.join(known.c.keys())}")
        return known

    def _read(self, table: Table, where: ColumnElement[bool]) -> list[Row]:
        """Return the rows that meet a condition. In a writing call, lock them too."""
        query = select(table).where(where)
        is_read_only = not self.key
        if is_read_only:
            return self.select(query)

        # ``key_share`` takes the weaker lock, which allows new references to the rows; see ``TableCatalog.images``.
        rows = self.select(query.with_for_update(key_share=True))
        # If the tool refuses the call because of these rows, ``check_refusal`` looks for open sagas that changed them.
        key_columns = table.primary_key.columns.keys()
        for row in rows:
            row_key = {name: to_image_value(row[name]) for name in key_columns}
            self._tables.locked.append(RowId(table.fullname, row_key))
        return rows


def _has_key(table: Table, *key: object) -> ColumnElement[bool]:
    """Build the condition for the row with a primary key. Refuses a key with the wrong number of values."""
    columns = list(table.primary_key)
    if not columns or len(columns) != len(key):
        names = ", ".join(column.name for column in columns) or "none"
        raise ToolRefused(f"{key} is no key of {table.name}; its primary key: {names}")
    return and_(*(column == value for column, value in zip(columns, key, strict=True)))


def _missing(table: str, *key: object) -> ToolRefused:
    return ToolRefused(f"{row_name(table, key)} does not exist")
