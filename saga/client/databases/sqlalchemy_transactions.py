"""Which of SQLAlchemy's transactions a function uses.

SQLAlchemy binds a session to no thread, so only its events show that. The listeners change nothing outside of a tool's
functions.
"""

import sys
import weakref
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from countermand.saga.client.databases.statements import StatementKind, kind_of_statement
from countermand.saga.client.databases.writes import DatabaseUse, WatchedTransaction, check_write, current_use
from countermand.saga.model.errors import TransactionOpen

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.engine.default import DefaultExecutionContext
    from sqlalchemy.orm import ORMExecuteState, Session

_watched = weakref.WeakKeyDictionary[Any, WatchedTransaction]()


def observe_sqlalchemy() -> None:
    """From now on, record in each ``DatabaseUse`` what its function does through SQLAlchemy."""
    if "sqlalchemy" in sys.modules:
        _listen()


def uncommitted_in_sqlalchemy(use: DatabaseUse) -> set[WatchedTransaction]:
    """The transactions and savepoints that still have a function's writes, or changes that are not flushed yet."""
    connections = [transaction.connection for transaction in use.written if transaction.is_active]
    sessions = [session for session in use.sessions if session.in_transaction()]
    if not connections and not any(session.new or session.dirty or session.deleted for session in sessions):
        return set()
    # A session has its transaction before it has a connection.
    return {_watch(transaction) for owner in sessions or connections for transaction in _transactions_of(owner)}


def _transactions_of(owner: Session | Connection) -> list[Any]:
    """The outermost transaction, and the innermost savepoint."""
    return [*filter(None, (owner.get_transaction(), owner.get_nested_transaction()))]


def _watch(transaction: Any) -> WatchedTransaction:  # noqa: ANN401 - that of a session, or of a connection
    alive = weakref.ref(transaction)
    return _watched.setdefault(transaction, WatchedTransaction(lambda: getattr(alive(), "is_active", False)))


@cache
def _listen() -> None:
    from sqlalchemy import Engine, event  # noqa: PLC0415 - SQLAlchemy would slow every import
    from sqlalchemy.orm import Session  # noqa: PLC0415

    event.listen(Engine, "before_cursor_execute", _before_statement)
    event.listen(Engine, "after_cursor_execute", _after_statement, named=True)
    event.listen(Engine, "commit", _on_commit)
    event.listen(Engine, "release_savepoint", _on_commit)
    event.listen(Session, "do_orm_execute", _on_query)
    event.listen(Session, "after_attach", _on_session)
    event.listen(Session, "before_flush", _on_session)
    event.listen(Session, "after_commit", _on_commit)


def _before_statement(connection: Connection, *_: object) -> None:
    for use in current_use.get():
        use.transactions.update(_transactions_of(connection))
        if use.must_see and use.must_see.isdisjoint(map(_watched.get, use.transactions)):
            use.stop(TransactionOpen())


def _after_statement(conn: Connection, statement: str, context: DefaultExecutionContext, **_: object) -> None:
    for use in current_use.get():
        kind = kind_of_statement(statement, conn.dialect.name)
        if kind is not StatementKind.READ:
            check_write(kind, context.cursor)
            if not _commits_at_once(conn):
                use.written.add(conn.get_transaction())


def _commits_at_once(connection: Connection) -> bool:
    """SQLAlchemy keeps a transaction even for a connection in the mode ``AUTOCOMMIT``."""
    with suppress(NotImplementedError):
        return connection.dialect.detect_autocommit_setting(cast("Any", connection.connection.dbapi_connection))
    return False


def _on_query(execution: ORMExecuteState) -> None:
    _on_session(execution.session)


def _on_session(session: Session, *_: object) -> None:
    for use in current_use.get():
        use.sessions.add(session)
        use.transactions.update(_transactions_of(session))


def _on_commit(owner: Session | Connection, *_: object) -> None:
    for innermost in _transactions_of(owner)[-1:]:
        if watched := _watched.get(innermost):
            watched.committed.set()
