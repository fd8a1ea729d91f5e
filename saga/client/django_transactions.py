"""The database transactions that a thread has open in Django, which binds each connection to its thread.

Until such a transaction ends, only its own thread can see what a call has written in it.
"""

import sys
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, Self


class _Transaction(NamedTuple):
    """Django drops a transaction's commit hooks however it ends, so it is open for as long as ``hook`` is alive."""

    hook: weakref.ref[Callable[[], None]]
    savepoints: frozenset[str]

    @classmethod
    def on(cls, connection: Any) -> Self:  # noqa: ANN401 - Django is not a dependency
        def hook() -> None:
            pass

        connection.on_commit(hook)
        savepoints: list[str | None] = connection.savepoint_ids
        return cls(weakref.ref(hook), frozenset(filter(None, savepoints)))


@dataclass(frozen=True)
class DjangoTransactions:
    """The transactions that a thread was in at one moment, by the alias of their database."""

    by_alias: Mapping[str, _Transaction]

    @classmethod
    def of_this_thread(cls) -> Self:
        """There are none unless the application uses Django."""
        django: Any = sys.modules.get("django")
        if "django.db" not in sys.modules or not django.conf.settings.configured:
            return cls({})
        connections = django.db.connections.all(initialized_only=True)
        return cls({each.alias: _Transaction.on(each) for each in connections if each.in_atomic_block})

    @property
    def open(self) -> set[str]:
        """The databases whose transaction has not ended since."""
        return {alias for alias, transaction in self.by_alias.items() if transaction.hook() is not None}

    def has_begun_any_since(self, earlier: DjangoTransactions) -> bool:
        """Whether one of these transactions or savepoints began after an earlier moment of the same thread."""
        return any(
            alias not in earlier.open or transaction.savepoints - earlier.by_alias[alias].savepoints
            for alias, transaction in self.by_alias.items()
        )
