"""``Database`` and ``@sql_tool``: tools that read and write a SQL database, in one transaction per call.

The user writes only the business rule. The rest of this package supplies the undo and the probe. A writing call passes
through ``lock_waits.py`` (wait for other sagas), ``TransactionRunner.transact`` (one transaction, in a thread), and
``journal.py``, which runs the function with its ``Rows``, captures the changes, and locks the changed rows against
other sagas until the call's saga ends (``row_locks.py``).
"""

import asyncio
import inspect
import os
import random
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from datetime import timedelta
from functools import cache, partial
from itertools import count
from threading import Lock
from typing import TYPE_CHECKING, Literal, TypeVar, get_type_hints

from pydantic import BaseModel
from sqlalchemy.engine import make_url
from sqlalchemy.exc import ArgumentError, DBAPIError, IntegrityError, ProgrammingError
from typing_extensions import Unpack

from countermand.saga.model.changed_values import UndoPreview
from countermand.saga.model.default_timeouts import CALL_TIMEOUT
from countermand.saga.model.errors import ToolBusy, ToolDeclarationError, ToolRefused, ToolUnavailable, UndoConflict
from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.tool_options import Cost, Execution, Guarantees, ToolOptions
from countermand.saga.model.tool_spec import ArgsT, ResultT
from countermand.saga.model.types import ProbeResult, StepContext, UndoResult
from countermand.saga.pipeline.attempts import in_thread
from countermand.saga.storage.schema import SchemaMismatch
from countermand.tools.decorators import compensable, read_only
from countermand.tools.sql.bookkeeping import (
    SCHEMA,
    TransactionContention,
    is_conflict,
    is_read_only,
    is_rejection,
    reason_of,
)
from countermand.tools.sql.dialects.base import IgnoredChangePatterns, SqlDialect
from countermand.tools.sql.dialects.mysql import MySqlDialect
from countermand.tools.sql.dialects.postgresql import PostgreSqlDialect
from countermand.tools.sql.dialects.sqlite import SqliteDialect
from countermand.tools.sql.journal import find_by_key, preview_undo, undo_once, write_once
from countermand.tools.sql.lock_waits import SWEEP_EVERY, sweep, when_free
from countermand.tools.sql.rows import Rows
from countermand.tools.sql.tables import TableCatalog, TableDefinition

T = TypeVar("T")

_DIALECTS: dict[str, type[SqlDialect]] = {
    "sqlite": SqliteDialect,
    "postgresql": PostgreSqlDialect,
    "mysql": MySqlDialect,
    "mariadb": MySqlDialect,
}
_MAX_CONFLICTS = 20
_UNDO_WAIT = timedelta(seconds=5)
"""How long one attempt at an undo waits for other sagas.

A rollback never waits, because its saga still holds its locks. A revocation may: its saga has committed, and other
sagas have been free to use the rows since.
"""

if TYPE_CHECKING:
    from countermand.tools.adapters.saga_tool import SagaTool


@dataclass(frozen=True)
class Database:
    """A SQLite, PostgreSQL or MySQL database. Its tables may belong to any program; their definitions are not changed.

    The tables ``countermand_journal``, ``countermand_marks`` and ``countermand_waits`` are added, and one with their
    version.

    Args:
        variable: The environment variable with the database's URL, in SQLAlchemy's form: ``sqlite:///shop.db``,
            ``postgresql+psycopg://user@host/shop``.
        default: The URL if the variable is not set.
        harmless: What may remain after an undo: tables that triggers or raw SQL write to, and columns as
            ``table.column``. ``*`` matches any characters. A call that would leave anything else is refused.

    Example::

        SHOP = Database("SHOP_DATABASE", default="sqlite:///shop.db", harmless=["audit_log", "*.updated_at"])
    """

    variable: str
    default: str = ""
    _: KW_ONLY
    harmless: Sequence[str] = ()

    @property
    def url(self) -> str:
        """The URL. Raises ``ToolRefused`` if there is none."""
        url = os.environ.get(self.variable) or self.default
        if not url:
            raise ToolRefused(f"{self.variable} is not set: set it to the database's URL, such as sqlite:///shop.db")
        return url

    async def run(self, read: Callable[[Rows], T]) -> T:
        """Run a function in a read-only transaction. Raises ``ToolRefused`` or ``ToolUnavailable``."""

        def work(tables: TableCatalog) -> T:
            with Rows(tables) as rows:
                return read(rows)

        return await TransactionRunner(lambda: self.url).transact(work, writes=False)


# Runs the transactions of SQL tools, in threads, and turns the errors of databases into those of tools.


@dataclass(frozen=True)
class TransactionRunner:
    """One tool's access to its database. ``url`` is called for each transaction, since the environment may change."""

    url: Callable[[], str]
    harmless: IgnoredChangePatterns = field(default_factory=IgnoredChangePatterns)

    async def write(self, work: Callable[[TableCatalog], T], call: StepContext, lock_timeout: timedelta) -> T:
        """Run a call's transaction once no other saga holds its rows. Raises as ``transact``, or ``ToolBusy``."""
        earlier_writes = next(_pool(self.url()).writes)
        if earlier_writes % SWEEP_EVERY == 0:
            # Now and then, a write first releases the locks of sagas that have ended.
            await sweep(self.transact)
        return await when_free(self.transact, work, call, lock_timeout)

    async def restore_rows(self, call: StepContext, _args: BaseModel, _result: BaseModel | None) -> UndoResult:
        """Restore the rows that the call changed."""
        try:
            return await when_free(self.transact, lambda tables: undo_once(tables, call), call, _UNDO_WAIT)
        except ToolBusy as busy:
            # An undo must not end as refused because of a wait. As unavailable, it is tried again.
            raise ToolUnavailable(str(busy)) from busy
        except UndoConflict as error:
            raise UndoConflict(f"{error}; nothing was restored", error.conflict) from error
        except ToolRefused as error:
            raise ToolRefused(f"{error}; nothing was restored") from error

    async def preview(self, call: StepContext) -> UndoPreview:
        """Preview what the undo of a call would find."""
        # This needs a writing transaction, because the undo is tried in a savepoint.
        return await self.transact(lambda tables: preview_undo(tables, call))

    async def transact(self, work: Callable[[TableCatalog], T], *, writes: bool = True) -> T:
        """Run ``work`` in one transaction, in a thread; repeat it if it conflicts with a concurrent one.

        Raises:
            ToolRefused: ``work`` refuses, or the database rejects a statement. Nothing was changed.
            ToolUnavailable: The database can't be reached or is busy.
        """
        pool = _pool(self.url())
        reason = ""
        for attempt in range(1, _MAX_CONFLICTS + 1):
            try:
                return await in_thread(partial(pool.run, work, self.harmless, writes=writes))
            except DBAPIError as error:
                reason = reason_of(error)
                if not writes and is_read_only(error):
                    raise ToolRefused('a tool with effect="read" can\'t write') from error
                if is_rejection(error):
                    raise ToolRefused(f"the database rejects it: {reason}") from error
                if not is_conflict(error):
                    raise ToolUnavailable(f"the database is unavailable: {reason}") from error
            except TransactionContention as contention:
                reason = str(contention)

            await asyncio.sleep(random.uniform(0, 0.01 * attempt))  # noqa: S311 - spreads out the next attempts
        raise ToolUnavailable(f"the database is busy: {_MAX_CONFLICTS} conflicts in a row ({reason})")


class _ConnectionPool:
    """A process's connections to a database."""

    def __init__(self, url: str) -> None:
        try:
            parsed = make_url(url)
            backend = parsed.get_backend_name()
            if backend not in _DIALECTS:
                raise ToolRefused(f"the database's URL can't be used: it must be one of {', '.join(_DIALECTS)}")
            self._dialect = _DIALECTS[backend]
            self._engine = self._dialect.engine(parsed)
        except (ArgumentError, ImportError) as error:
            raise ToolRefused(f"the database's URL can't be used: {as_one_line(error)}") from error

        self.writes = count()
        self._definitions: dict[str, TableDefinition] = {}
        self._has_bookkeeping = False
        # SQLite allows one writer at a time. Without this lock, the others would poll, and some would starve.
        self._writing = Lock() if self._dialect is SqliteDialect else nullcontext()

    def run(self, work: Callable[[TableCatalog], T], harmless: IgnoredChangePatterns, *, writes: bool) -> T:
        """Run ``work`` in one transaction. The first use of a pool also creates the bookkeeping tables."""
        if not self._has_bookkeeping:
            try:
                self._create_bookkeeping()
            except (IntegrityError, ProgrammingError):
                # Another worker may have created the tables at the same time.
                self._create_bookkeeping()
        with self._transaction(writes=writes) as dialect:
            return work(TableCatalog(dialect, self._definitions, harmless))

    def _create_bookkeeping(self) -> None:
        with self._transaction(writes=True) as dialect:
            try:
                SCHEMA.prepare(dialect.connection)
            except SchemaMismatch as error:
                raise ToolRefused(f"the database can't be used: {error}") from error
        self._has_bookkeeping = True

    @contextmanager
    def _transaction(self, *, writes: bool) -> Generator[SqlDialect]:
        lock = self._writing if writes else nullcontext()
        with lock, self._engine.connect() as connection, connection.begin():
            dialect = self._dialect(connection)
            dialect.begin(writes=writes)
            yield dialect


_pool = cache(_ConnectionPool)
"""Returns the pool for a URL, which all tools of the process share."""


# ``@sql_tool`` declares a tool from a function over rows.


def sql_tool(
    database: Database,
    *,
    effect: Literal["read", "compensable"] = "compensable",
    cost: Cost | Literal["free"] | None = None,
    harmless: Sequence[str] = (),
    **options: Unpack[ToolOptions],
) -> Callable[[Callable[[Rows, ArgsT], ResultT]], "SagaTool[ArgsT, ResultT]"]:
    """Declare a function ``(rows: Rows, args: Args) -> Result`` as a tool named after it.

    Each call is one transaction, which ends without any change if the function raises, or if its writes could not be
    undone exactly. If another open saga has changed the same rows, the call waits, and the function reruns. The undo
    restores the columns that the function wrote, unless another program changed one of them since: then nothing is
    overwritten, and the saga reports the step as a residual.

    Args:
        database: Where the rows are.
        effect: ``read`` if the function writes nothing.
        cost: What a write costs, or ``"free"``.
        harmless: What may remain after an undo, in addition to the database's ``harmless``.
        options: See ``ToolOptions``.

    Returns:
        A decorator that turns the function into a tool, for a graph or a ``Toolset``.

    Raises:
        ToolDeclarationError: The function has other parameters, or lacks annotations.

    Example::

        class Item(FrozenModel):
            id: int
            name: str

        @sql_tool(Database("SHOP_DATABASE"), cost="free")
        def rename_item(rows: Rows, args: Item) -> Item:
            return rows.update("items", args.id, name=args.name).to(Item)
    """
    if isinstance(harmless, str) or isinstance(database.harmless, str):
        # A string would be taken as one pattern per character, and the pattern "*" declares everything harmless.
        raise ToolDeclarationError('harmless takes a list, such as harmless=["audit_log"]')

    transactions = TransactionRunner(lambda: database.url, IgnoredChangePatterns((*database.harmless, *harmless)))
    execution = options.get("execution", Execution())
    if effect != "read":
        # A write waits for other sagas within its attempt, so the attempt needs that much more time.
        options["execution"] = replace(execution, timeout=(execution.timeout or CALL_TIMEOUT) + execution.lock_timeout)

    def decorate(function: Callable[[Rows, ArgsT], ResultT]) -> "SagaTool[ArgsT, ResultT]":
        args_model, result_model = _signature(function)

        async def forward(call: StepContext, args: ArgsT) -> ResultT:
            if effect == "read":
                return await database.run(lambda rows: function(rows, args))
            return await transactions.write(
                lambda tables: write_once(tables, call, args, function, result_model), call, execution.lock_timeout
            )

        async def find(call: StepContext, _args: BaseModel) -> ProbeResult[ResultT]:
            return await transactions.transact(lambda tables: find_by_key(tables, call, result_model), writes=False)

        # The decorators read the tool's name, description and models from the function that they are given.
        forward.__name__ = function.__name__
        forward.__module__ = function.__module__
        forward.__doc__ = function.__doc__
        forward.__annotations__ = {"call": StepContext, "args": args_model, "return": result_model}

        if effect == "read":
            return read_only(**options)(forward)
        declare = compensable(
            undo=transactions.restore_rows,
            probe=find,
            # The journal provides both: it has one entry for each key, which an early undo takes from its call.
            guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
            # The transaction has committed if the function returns. A row whose ``status`` is "failed" is not an error.
            success=lambda _result: True,
            cost=cost,
            **options,
        )
        return declare.with_preview(transactions.preview)(forward)

    return decorate


def _signature(function: Callable[[Rows, ArgsT], ResultT]) -> tuple[type[ArgsT], type[ResultT]]:
    """The argument and result models in a function's annotations; the decorators check them."""
    hints = get_type_hints(function)
    parameters = list(inspect.signature(function).parameters)
    takes_rows_and_args = len(parameters) == 2 and hints.get(parameters[0]) is Rows  # noqa: PLR2004 - rows and args
    if inspect.iscoroutinefunction(function) or not takes_rows_and_args:
        raise ToolDeclarationError(
            f"tool {function.__name__!r} must be a function (rows: Rows, args: <a pydantic model>), without async"
        )
    return hints.get(parameters[1]), hints.get("return")  # pyright: ignore[reportReturnType] - checked there
