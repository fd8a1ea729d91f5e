"""The database transactions that a thread has open in Django, which binds each connection to its thread.

Until such a transaction ends, only its own thread can see what a call has written in it.
"""

import sys
import weakref
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from threading import Event
from typing import Any, NamedTuple, Self

from countermand.saga.client.databases.statements import StatementKind, kind_of_statement
from countermand.saga.client.databases.writes import WatchedTransaction, check_write, current_use


class _Atomic(NamedTuple):
    transaction: WatchedTransaction
    savepoints: frozenset[str]

    @classmethod
    def on(cls, connection: Any) -> Self:  # noqa: ANN401 - Django is not a dependency
        savepoints: list[str | None] = connection.savepoint_ids
        return cls(_watch(connection), frozenset(filter(None, savepoints)))


@dataclass(frozen=True)
class DjangoTransactions:
    """The transactions that a thread was in at one moment, by the alias of their database."""

    by_alias: Mapping[str, _Atomic]

    @classmethod
    def of_this_thread(cls) -> Self:
        """There are none unless the application uses Django."""
        return cls({each.alias: _Atomic.on(each) for each in _connections(in_use=True) if each.in_atomic_block})

    @property
    def open(self) -> set[str]:
        """The databases whose transaction has not ended since."""
        return {alias for alias, atomic in self.by_alias.items() if atomic.transaction.is_open()}

    def has_begun_any_since(self, earlier: DjangoTransactions) -> bool:
        """Whether one of these transactions or savepoints began after an earlier moment of the same thread."""
        return any(
            alias not in earlier.open or atomic.savepoints - earlier.by_alias[alias].savepoints
            for alias, atomic in self.by_alias.items()
        )


@contextmanager
def observing_django() -> Generator[set[WatchedTransaction]]:
    """Check the body's writes on this thread. Afterwards, the set has the open transactions that hold them."""
    written: set[Any] = set()

    def execute(statement: Callable[..., object], sql: object, params: object, many: bool, context: Any) -> object:  # noqa: ANN401
        result = statement(sql, params, many, context)
        used = context["connection"]
        kind = kind_of_statement(_text_of(sql, used), used.vendor)
        if kind is not StatementKind.READ:
            check_write(kind, context["cursor"])
            written.add(used)
        return result

    uncommitted: set[WatchedTransaction] = set()
    with ExitStack() as stack:
        for connection in _connections(in_use=all(use.may_change_rows for use in current_use.get())):
            stack.enter_context(connection.execute_wrapper(execute))
        yield uncommitted
    uncommitted.update(_watch(connection) for connection in written if connection.in_atomic_block)


def _text_of(sql: Any, connection: Any) -> str:  # noqa: ANN401 - Django is not a dependency
    """A statement for psycopg may also be bytes, or composed of objects."""
    if isinstance(sql, bytes):
        return sql.decode(errors="replace")
    return sql.as_string(connection.connection) if hasattr(sql, "as_string") else str(sql)


def _connections(*, in_use: bool) -> list[Any]:
    """This thread's connections: those that it has used, or one for each database, whose driver is then loaded."""
    django: Any = sys.modules.get("django")
    if "django.db" not in sys.modules or not django.conf.settings.configured:
        return []
    return django.db.connections.all(initialized_only=in_use)


def _watch(connection: Any) -> WatchedTransaction:  # noqa: ANN401 - Django is not a dependency
    """Django drops a transaction's commit hooks however it ends, so it is open for as long as its hook is alive."""
    committed = Event()

    def hook() -> None:
        committed.set()

    connection.on_commit(hook)
    alive = weakref.ref(hook)
    return WatchedTransaction(lambda: alive() is not None, committed)
