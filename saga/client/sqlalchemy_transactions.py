"""Keeps an undo from passing for done while a write of SQLAlchemy is not committed.

Say a tool adds an order to the session of a web request, which commits when the request ends. An undo with a session of
its own can't see that order, and finds nothing to cancel. Or the order is committed, and the undo's own change is not:
the request may still roll that back. In both cases the undo runs once more, when that transaction has ended.

SQLAlchemy binds a session to no thread, so only its events show which transactions a function has used. The listeners
change nothing, and ignore all code that is not a tool's.
"""

import re
import sys
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import cache
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakSet

from countermand.saga.model.errors import TransactionOpen
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.toolset import bound

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.engine.default import DefaultExecutionContext
    from sqlalchemy.orm import ORMExecuteState, Session

_WRITE = re.compile(r"\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE)\b", re.IGNORECASE)
"""SQLAlchemy does not know what a statement in plain text does."""

_NOT_COMMITTED = for_developer("the undo has not committed its change", "call commit() in the undo")


@dataclass
class _Use:
    """What a function has done through SQLAlchemy: its sessions, its transactions, and those in which it wrote."""

    sessions: set[Any] = field(default_factory=set[Any])
    transactions: set[Any] = field(default_factory=set[Any])
    written: set[Any] = field(default_factory=set[Any])

    def uncommitted(self) -> set[Any]:
        """The transactions and savepoints that still have its writes, or changes that a session has not flushed."""
        connections = [transaction.connection for transaction in _open(self.written)]
        sessions = [session for session in self.sessions if session.in_transaction()]
        if not connections and not any(session.new or session.dirty or session.deleted for session in sessions):
            return set()
        # A session has its transaction before it has a connection.
        owners = sessions or connections
        return _open(each for owner in owners for each in (owner.get_transaction(), owner.get_nested_transaction()))


_current_use: ContextVar[_Use | None] = ContextVar("sqlalchemy_use", default=None)


class UncommittedWrites:
    """The open transactions that concern one call. They are held weakly, so that a dropped session still ends."""

    def __init__(self) -> None:
        self._of_call = WeakSet[Any]()
        self._awaited = WeakSet[Any]()

    @contextmanager
    def calling(self) -> Generator[None]:
        """Surround an attempt at the call."""
        with _observed() as use:
            try:
                yield
            finally:
                self._of_call.update(use.uncommitted())

    @contextmanager
    def looking(self) -> Generator[_Use]:
        """Surround a later function, such as the probe. Raises ``TransactionOpen`` if it could not see the write."""
        if _open(self._awaited):
            raise TransactionOpen
        of_call = _open(self._of_call)
        with _observed() as use:
            try:
                yield use
            except Exception:
                # Its own error, such as "no such order", means as little as a result.
                self._check_has_seen(of_call, use)
                raise
        self._check_has_seen(of_call, use)

    @contextmanager
    def undoing(self) -> Generator[None]:
        """Surround the undo. Its change may stay uncommitted only beside the call's, whose fate it then shares."""
        with self.looking() as use:
            yield
        if others := use.uncommitted().difference(self._of_call):
            self._awaited.update(others)
            raise TransactionOpen(_NOT_COMMITTED)

    def _check_has_seen(self, of_call: set[Any], use: _Use) -> None:
        if of_call and use.transactions and use.transactions.isdisjoint(of_call):
            self._awaited.update(of_call)
            raise TransactionOpen


def _open(transactions: Iterable[Any]) -> set[Any]:
    return {transaction for transaction in transactions if transaction is not None and transaction.is_active}


@contextmanager
def _observed() -> Generator[_Use]:
    if "sqlalchemy" in sys.modules:
        _listen()
    use = _Use()
    with bound(_current_use, use):
        yield use


@cache
def _listen() -> None:
    from sqlalchemy import Engine, event  # noqa: PLC0415 - SQLAlchemy would slow every import
    from sqlalchemy.orm import Session  # noqa: PLC0415

    event.listen(Engine, "after_cursor_execute", _note_statement, named=True)
    event.listen(Session, "do_orm_execute", _note_query)
    event.listen(Session, "after_attach", _note_session)
    event.listen(Session, "before_flush", _note_session)


def _note_query(execution: ORMExecuteState) -> None:
    _note_session(execution.session)


def _note_session(session: Session, *_: object) -> None:
    if use := _current_use.get():
        use.sessions.add(session)
        use.transactions.add(session.get_transaction())


def _note_statement(conn: Connection, statement: str, context: DefaultExecutionContext, **_: object) -> None:
    if use := _current_use.get():
        use.transactions.add(conn.get_transaction())
        if (context.is_crud or _WRITE.match(statement)) and not _commits_at_once(conn):
            use.written.add(conn.get_transaction())


def _commits_at_once(connection: Connection) -> bool:
    """SQLAlchemy keeps a transaction even for a connection in the mode ``AUTOCOMMIT``."""
    with suppress(NotImplementedError):
        return connection.dialect.detect_autocommit_setting(cast("Any", connection.connection.dbapi_connection))
    return False
