"""Runs the transactions of SQL tools, in threads, and turns the errors of databases into those of tools."""

import asyncio
import random
from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from datetime import timedelta
from functools import cache
from itertools import count
from threading import Lock
from typing import TypeVar

from pydantic import BaseModel
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, IntegrityError, ProgrammingError

from countermand.saga.model.errors import ToolBusy, ToolRefused, ToolUnavailable
from countermand.saga.model.types import StepContext, Undone
from countermand.saga.model.wording import as_one_line
from countermand.tools.sql.bookkeeping import BOOKKEEPING
from countermand.tools.sql.dialects.base import Dialect, Harmless
from countermand.tools.sql.dialects.mysql import MySQL
from countermand.tools.sql.dialects.postgresql import PostgreSQL
from countermand.tools.sql.dialects.sqlite import SQLite
from countermand.tools.sql.failures import Conflict, is_conflict, is_read_only, is_rejection, reason_of
from countermand.tools.sql.journal import undo_once
from countermand.tools.sql.tables import Definition, Tables
from countermand.tools.sql.waiting import SWEEP_EVERY, sweep, when_free

T = TypeVar("T")

_DIALECTS: dict[str, type[Dialect]] = {"sqlite": SQLite, "postgresql": PostgreSQL, "mysql": MySQL, "mariadb": MySQL}
_MAX_CONFLICTS = 20
_UNDO_WAIT = timedelta(seconds=5)
"""How long one attempt at an undo waits for other sagas. Only a revocation has to."""


@dataclass(frozen=True)
class Transactions:
    """One tool's access to its database. ``url`` is read for each transaction."""

    url: Callable[[], str]
    harmless: Harmless = field(default_factory=Harmless)

    async def write(self, work: Callable[[Tables], T], call: StepContext, lock_timeout: timedelta) -> T:
        """Run a call's transaction once no other saga holds its rows. Raises as ``transact``, or ``ToolBusy``."""
        if next(_pool(self.url()).calls) % SWEEP_EVERY == 0:
            await sweep(self.transact)
        return await when_free(self.transact, work, call, lock_timeout)

    async def restore_rows(self, call: StepContext, _args: BaseModel, _result: BaseModel | None) -> Undone:
        """Restore the rows that the call changed."""
        try:
            return await when_free(self.transact, lambda tables: undo_once(tables, call), call, _UNDO_WAIT)
        except ToolBusy as busy:
            raise ToolUnavailable(str(busy)) from busy
        except ToolRefused as conflict:
            raise ToolRefused(f"{conflict}; nothing was restored") from conflict

    async def transact(self, work: Callable[[Tables], T], *, writes: bool = True) -> T:
        """Run ``work`` in one transaction, in a thread; repeat it if it conflicts with a concurrent one.

        Raises:
            ToolRefused: ``work`` refuses, or the database rejects a statement. Nothing was changed.
            ToolUnavailable: The database can't be reached or is busy.
        """
        pool, reason = _pool(self.url()), ""
        for attempt in range(1, _MAX_CONFLICTS + 1):
            try:
                return await asyncio.to_thread(pool.run, work, self.harmless, writes=writes)
            except DBAPIError as error:
                reason = reason_of(error)
                if not writes and is_read_only(error):
                    raise ToolRefused('a tool with effect="read" can\'t write') from error
                if is_rejection(error):
                    raise ToolRefused(f"the database rejects it: {reason}") from error
                if not is_conflict(error):
                    raise ToolUnavailable(f"the database is unavailable: {reason}") from error
            except Conflict as conflict:
                reason = str(conflict)
            await asyncio.sleep(random.uniform(0, 0.01 * attempt))  # noqa: S311 - spreads out the next attempts
        raise ToolUnavailable(f"the database is busy: {_MAX_CONFLICTS} conflicts in a row ({reason})")


class _Pool:
    """A process's connections to a database."""

    def __init__(self, url: str) -> None:
        try:
            parsed = make_url(url)
            if parsed.get_backend_name() not in _DIALECTS:
                raise ToolRefused(f"the database's URL can't be used: it must be one of {', '.join(_DIALECTS)}")
            self._dialect = _DIALECTS[parsed.get_backend_name()]
            self._engine = self._dialect.engine(parsed)
        except (ArgumentError, ImportError) as error:
            raise ToolRefused(f"the database's URL can't be used: {as_one_line(error)}") from error
        self.calls = count()
        self._definitions: dict[str, Definition] = {}
        self._has_bookkeeping = False
        # SQLite's writers would poll for each other, and some would starve.
        self._writing = Lock() if self._dialect is SQLite else nullcontext()

    def run(self, work: Callable[[Tables], T], harmless: Harmless, *, writes: bool) -> T:
        if not self._has_bookkeeping:
            try:
                self._create_bookkeeping()
            except (IntegrityError, ProgrammingError):
                # Another worker may have created the tables at the same time.
                self._create_bookkeeping()
        with self._transaction(writes=writes) as dialect:
            return work(Tables(dialect, self._definitions, harmless))

    def _create_bookkeeping(self) -> None:
        with self._transaction(writes=True) as dialect:
            BOOKKEEPING.create_all(dialect.connection)
        self._has_bookkeeping = True

    @contextmanager
    def _transaction(self, *, writes: bool) -> Generator[Dialect]:
        with self._writing if writes else nullcontext(), self._engine.connect() as connection, connection.begin():
            dialect = self._dialect(connection)
            dialect.begin(writes=writes)
            yield dialect


_pool = cache(_Pool)
