"""The SQL kit's own tables, and the meaning of each database's errors."""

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

from countermand.saga.model.wording import as_one_line
from countermand.saga.storage.schema import Schema

BOOKKEEPING = MetaData()

# MySQL limits an index to 3,072 bytes, and would ignore case and trailing spaces.
_KEY = String(400).with_variant(String(400, collation="utf8mb4_bin"), "mysql", "mariadb")
_LONG = Text().with_variant(LONGTEXT(), "mysql", "mariadb")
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

MARKS = Table(
    "countermand_marks",
    BOOKKEEPING,
    Column("no", _SERIAL, primary_key=True),
    Column("resource", String(64), nullable=False),
    Column("shared", Boolean, nullable=False),
    Column("written", JSON, nullable=False),
    Column("amounts", JSON, nullable=False),
    Column("saga_id", _KEY, nullable=False),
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

SCHEMA = Schema("journal", BOOKKEEPING, version=1)


# Classifies the errors of databases: SQLSTATEs of PostgreSQL, numbers of MySQL and MariaDB, names of SQLite.


class Contention(Exception):
    """A concurrent transaction interfered with this one, which must be retried."""


def reason_of(error: DBAPIError) -> str:
    """The database's message, without PostgreSQL's detail: that quotes whole rows, and the model reads refusals."""
    primary = getattr(getattr(error.orig, "diag", None), "message_primary", None)
    return as_one_line(primary or error.orig or error)


def is_conflict(error: DBAPIError) -> bool:
    """Whether a transaction lost against a concurrent one, and can be repeated at once."""
    return bool(_codes(error) & {"40001", "40P01", 1020, 1205, 1213})


def is_rejection(error: DBAPIError) -> bool:
    """Whether the database would reject the statement again: for a constraint, a trigger, a privilege or a mistake."""
    if any(table in (error.statement or "") for table in BOOKKEEPING.tables):
        # No other choice of arguments would help.
        return False
    rejected = isinstance(error, IntegrityError | DataError | ProgrammingError | NotSupportedError)
    return rejected or bool(_codes(error) & {"25P02", 3819, 4025, "SQLITE_ERROR"})


def is_read_only(error: DBAPIError) -> bool:
    """Whether a write failed because the transaction is read-only."""
    return bool(_codes(error) & {"25006", 1792, "SQLITE_READONLY"})


def _codes(error: DBAPIError) -> set[str | int]:
    named = (getattr(error.orig, name, None) for name in ("sqlstate", "sqlite_errorname"))
    return {code for code in (*named, *getattr(error.orig, "args", ())[:1]) if isinstance(code, str | int)}
