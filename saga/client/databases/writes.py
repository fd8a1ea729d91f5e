"""What Django's and SQLAlchemy's transactions have in common."""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from threading import Event
from typing import Any, NoReturn

from countermand.saga.client.databases.statements import StatementKind
from countermand.saga.model.errors import ToolError, ToolRefused
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.toolset import bound

_ROLLED_BACK = for_developer(
    "its write to the database was rolled back, and its undo was stopped at a change that may reverse it twice",
    'if that change can only hit the call\'s own effect, declare undo_by="id"',
)


@dataclass(frozen=True)
class WatchedTransaction:
    """A transaction or a savepoint of the application. Watching it does not keep it from being dropped."""

    is_open: Callable[[], bool]
    committed: Event = field(default_factory=Event)

    @property
    def is_rolled_back(self) -> bool:
        """Whether it has ended without a commit."""
        return not self.is_open() and not self.committed.is_set()


@dataclass
class DatabaseUse:
    """What one of a tool's functions does in the application's databases, and what it must not do.

    Attributes:
        must_see: It may send a statement only once it has used one of these transactions, if there are any.
        may_change_rows: False for an undo whose call's write is gone already.
        stopped_by: The error that one of its statements has got for breaking these rules.
        sessions: The sessions of SQLAlchemy that it has used.
        transactions: The transactions of those sessions, and of SQLAlchemy's connections.
        written: The latter, if it has written in them.
    """

    must_see: frozenset[WatchedTransaction] = frozenset()
    may_change_rows: bool = True
    stopped_by: ToolError | None = None
    sessions: set[Any] = field(default_factory=set[Any])
    transactions: set[Any] = field(default_factory=set[Any])
    written: set[Any] = field(default_factory=set[Any])

    @contextmanager
    def as_current(self) -> Generator[None]:
        """Surround the function. It fails with ``stopped_by``, even if it handles that error."""
        current = [self]
        try:
            with bound(current_use, current):
                yield
        finally:
            current.clear()
            if self.stopped_by:
                raise self.stopped_by

    def stop(self, error: ToolError) -> NoReturn:
        """Fail a statement, and with it the function."""
        self.stopped_by = error
        raise error


current_use: ContextVar[Sequence[DatabaseUse]] = ContextVar("database_use", default=())
"""Empty outside of a tool's function, and in the background work that a function has left behind."""


def check_write(kind: StatementKind, cursor: Any) -> None:  # noqa: ANN401 - that of any driver
    """Fail a write that may have changed rows, if its function must not. Its transaction is then rolled back."""
    for use in current_use.get():
        if use.may_change_rows:
            continue
        # SQLite counts the rows of ``RETURNING`` only as they are fetched.
        if kind is StatementKind.UNCOUNTED_WRITE or cursor.rowcount or cursor.description:
            use.stop(ToolRefused(_ROLLED_BACK))
