"""The tables that the SQL tools add to a database, and the meaning of each database's errors."""

from sqlalchemy import (
    JSON,
    BigInteger,
    Boolean,
    Column,
    DateTime,
    Double,
    Index,
    Integer,
    MetaData,
    String,
    Table,
    Text,
    func,
)
from sqlalchemy.dialects.mysql import LONGTEXT
from sqlalchemy.exc import DataError, DBAPIError, IntegrityError, NotSupportedError, ProgrammingError

from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.storage.schema import VersionedSchema

BOOKKEEPING = MetaData()

# MySQL limits an index to 3,072 bytes. Its default collation would ignore case and trailing spaces.
_KEY = String(400).with_variant(String(400, collation="utf8mb4_bin"), "mysql", "mariadb")
_LONG = Text().with_variant(LONGTEXT(), "mysql", "mariadb")
# SQLite generates only keys of the type INTEGER.
_SERIAL = BigInteger().with_variant(Integer(), "sqlite")

JOURNAL = Table(
    "countermand_journal",
    BOOKKEEPING,
    Column("no", _SERIAL, primary_key=True),
    Column("key", _KEY, nullable=False, unique=True),
    Column("direction", String(4), nullable=False),
    Column("effective", Boolean, nullable=False),
    Column("args", _LONG),
    Column("result", _LONG),
    Column("images", _LONG),
    Column("written_at", DateTime, nullable=False, server_default=func.now()),
)
"""All calls and undos, in order. An entry is needed for as long as its saga can be undone or revoked."""

ROW_LOCKS = Table(
    "countermand_marks",
    BOOKKEEPING,
    Column("no", _SERIAL, primary_key=True),
    Column("resource", String(64), nullable=False),
    Column("shared", Boolean, nullable=False),
    Column("written", JSON, nullable=False),
    Column("amounts", JSON, nullable=False),
    Column("saga_id", _KEY, nullable=False),
    # Here and in ``WAITS``, this is the step's id, which Countermand 0.4 also used as its key.
    Column("step_key", _KEY, nullable=False, index=True),
    Column("held", Boolean, nullable=False),
    Index("countermand_marks_held", "held", "resource"),
    Index("countermand_marks_order", "resource", "no"),
)
"""What each step in effect has written. ``held`` is cleared when its saga is found to have ended."""

WAITS = Table(
    "countermand_waits",
    BOOKKEEPING,
    Column("step_key", _KEY, primary_key=True),
    Column("saga_id", _KEY, nullable=False),
    Column("resource", String(64), nullable=False),
    Column("shared", Boolean, nullable=False),
    Column("waits_for", JSON, nullable=False),
    Column("since", Double, nullable=False),
    Column("until", Double, nullable=False),
)
"""The calls that wait for other sagas now. Times are Unix seconds; a wrong clock only changes who is served first."""

SCHEMA = VersionedSchema("journal", BOOKKEEPING, version=1)


# PostgreSQL identifies an error by an SQLSTATE, MySQL and MariaDB by a number, and SQLite by a name.

_CONFLICT_CODES = {
    "40001",  # PostgreSQL: serialization failure
    "40P01",  # PostgreSQL: deadlock
    1020,  # MySQL: the record has changed since it was read
    1205,  # MySQL: the wait for a lock timed out
    1213,  # MySQL: deadlock
}

_REJECTION_CODES = {
    "25P02",  # PostgreSQL: an earlier statement of the transaction has failed
    3819,  # MySQL: a CHECK constraint is violated
    4025,  # MariaDB: the same
    "SQLITE_ERROR",  # SQLite: a mistake in the statement
}
"""The rejections that drivers do not raise as one of the classes that ``is_rejection`` lists."""

_READ_ONLY_CODES = {"25006", 1792, "SQLITE_READONLY"}
"""A write in a read-only transaction, on PostgreSQL, MySQL and SQLite."""


class TransactionContention(Exception):
    """A concurrent transaction interfered with this transaction, which must be retried."""


def reason_of(error: DBAPIError) -> str:
    """Return the database's message, without PostgreSQL's detail. The detail quotes rows, and models read refusals."""
    diagnostics = getattr(error.orig, "diag", None)
    primary = getattr(diagnostics, "message_primary", None)
    return as_one_line(primary or error.orig or error)


def is_conflict(error: DBAPIError) -> bool:
    """Whether a transaction lost against a concurrent one, and can be repeated at once."""
    return bool(_codes(error) & _CONFLICT_CODES)


def is_rejection(error: DBAPIError) -> bool:
    """Whether the database would reject the statement again: for a constraint, a trigger, a privilege or a mistake."""
    if any(table in (error.statement or "") for table in BOOKKEEPING.tables):
        # A failure in the bookkeeping tables is no reason to refuse the call: no other arguments would help.
        return False
    rejected = isinstance(error, IntegrityError | DataError | ProgrammingError | NotSupportedError)
    return rejected or bool(_codes(error) & _REJECTION_CODES)


def is_read_only(error: DBAPIError) -> bool:
    """Whether a write failed because the transaction is read-only."""
    return bool(_codes(error) & _READ_ONLY_CODES)


def _codes(error: DBAPIError) -> set[str | int]:
    """Return the codes of an error, from each place where one of the drivers puts its code."""
    of_postgresql = getattr(error.orig, "sqlstate", None)
    of_sqlite = getattr(error.orig, "sqlite_errorname", None)
    arguments = getattr(error.orig, "args", ())
    of_mysql = arguments[0] if arguments else None
    return {code for code in (of_postgresql, of_sqlite, of_mysql) if isinstance(code, str | int)}
