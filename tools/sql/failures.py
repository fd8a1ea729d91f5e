"""Classifies the errors of databases: SQLSTATEs of PostgreSQL, numbers of MySQL and MariaDB, names of SQLite."""

from sqlalchemy.exc import DataError, DBAPIError, IntegrityError, NotSupportedError, ProgrammingError

from countermand.saga.model.wording import as_one_line
from countermand.tools.sql.bookkeeping import BOOKKEEPING


class Conflict(Exception):
    """Another transaction got in between: run this one again."""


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
