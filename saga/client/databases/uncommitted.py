"""Keeps an undo from passing for done while the application's own transaction can hide or take back a write.

Say a tool takes a lamp from the stock, in the transaction of a web request::

    that transaction    the undo
    is still open       must use it too: any other would not see the write, or would wait forever for its row
    has committed       must commit its own change, which the request could otherwise roll back
    was rolled back     must not put the lamp back a second time, but may still refund a payment

In the first two cases the undo runs again when the transaction has ended. With Django, ``caller_threads.py`` sees to
that before the undo begins.
"""

from collections.abc import Generator, Iterable
from contextlib import contextmanager

from countermand.saga.client.databases.django_transactions import observing_django
from countermand.saga.client.databases.sqlalchemy_transactions import observe_sqlalchemy, uncommitted_in_sqlalchemy
from countermand.saga.client.databases.writes import DatabaseUse, WatchedTransaction
from countermand.saga.model.errors import TransactionOpen
from countermand.saga.model.exception_formatting import for_developer

_NOT_COMMITTED = for_developer("the undo has not committed its change", "call commit() in the undo")


class UncommittedWrites:
    """The transactions in which one call, or its undo, has left a write."""

    def __init__(self) -> None:
        observe_sqlalchemy()
        self._in_django: set[WatchedTransaction] = set()
        self._in_sqlalchemy: set[WatchedTransaction] = set()
        self._awaited: set[WatchedTransaction] = set()

    @contextmanager
    def calling(self) -> Generator[None]:
        """Surround an attempt at the call, on its own thread."""
        use = DatabaseUse()
        try:
            with use.as_current(), observing_django() as uncommitted:
                yield
            self._in_django |= uncommitted
        finally:
            self._in_sqlalchemy |= uncommitted_in_sqlalchemy(use)

    @contextmanager
    def looking(self, *, may_change_rows: bool = True) -> Generator[DatabaseUse]:
        """Surround a later function, such as the probe. Raises ``TransactionOpen`` unless it can see the write."""
        if _open(self._awaited):
            raise TransactionOpen
        use = DatabaseUse(must_see=_open(self._in_sqlalchemy), may_change_rows=may_change_rows)
        try:
            with use.as_current():
                yield use
        except TransactionOpen:
            # Each further attempt would repeat whatever the function does before its first statement.
            self._awaited |= use.must_see
            raise

    @contextmanager
    def undoing(self, *, is_by_values: bool) -> Generator[None]:
        """Surround the undo. One that names its effect, or compares its object, does no harm after a rollback."""
        is_gone = any(transaction.is_rolled_back for transaction in self._in_django | self._in_sqlalchemy)
        with self.looking(may_change_rows=not (is_gone and is_by_values)) as use:
            yield
        # Beside the call's write, its change shares the fate of that.
        if others := uncommitted_in_sqlalchemy(use) - self._in_sqlalchemy:
            self._awaited |= others
            raise TransactionOpen(_NOT_COMMITTED)


def _open(transactions: Iterable[WatchedTransaction]) -> frozenset[WatchedTransaction]:
    return frozenset(transaction for transaction in transactions if transaction.is_open())
