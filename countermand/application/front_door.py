"""``Countermand``: an application's sagas."""

import asyncio
import hashlib
import inspect
import re
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Self

from temporalio.client import Client
from temporalio.worker import Interceptor

from countermand.agents.team.loading import import_named
from countermand.agents.team.packs import Pack
from countermand.application.block import TransactionBlock
from countermand.application.calls.transaction import OnRefusal, PrincipalSource, Terms, Transaction
from countermand.application.engine.activities import ToolActivities
from countermand.application.engine.engine import Engine
from countermand.application.engine.waiting import Mode
from countermand.application.graphs.instrumentation import instrument
from countermand.application.graphs.middleware import SagaMiddleware
from countermand.application.graphs.open_sagas import OpenSagaMiddleware
from countermand.saga.model.errors import ToolDeclarationError
from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import AnyTool, Declared
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import ID_PATTERN
from countermand.settings import Settings


class Countermand:
    """Runs the calls of declared tools as sagas, on embedded servers or on the cluster in the settings.

    Creating it starts nothing. Its first transaction connects and starts a worker in a background thread, which stops
    when the process exits. ``with sagas:`` or ``async with sagas:`` does both explicitly, as in a server's lifespan.

    Args:
        tools: Toolsets and packs to serve. Tools that are declared when a module is imported need not be listed.
        name: Processes with the same name share a task queue, and undo each other's calls. By default it is derived
            from the path of the calling file: set it on a shared cluster, and wherever that path changes.
        lease: How long after its process has died a saga is rolled back, unless its run is resumed.
        resume_within: How long an interrupted run keeps its saga open.
        settings: By default from ``COUNTERMAND_*`` variables.

    Raises:
        ValueError: The name or a duration is invalid.

    Example::

        sagas = Countermand()
        agent = create_agent(model, [search, book_flight], middleware=[sagas.middleware()])
    """

    def __init__(
        self,
        *tools: AnyTool | Declared | Toolset,
        name: str | None = None,
        lease: timedelta = timedelta(seconds=30),
        resume_within: timedelta = timedelta(days=1),
        settings: Settings | None = None,
    ) -> None:
        if name is not None and not re.fullmatch(ID_PATTERN, name):
            raise ValueError(f"name is {name!r}: use up to 64 letters, digits, '.', '_' and '-'")
        if not all(type(time) is timedelta and time > timedelta() for time in (lease, resume_within)):
            raise ValueError(f"lease is {lease!r} and resume_within is {resume_within!r}: pass positive timedeltas")
        self.settings, self.activities = settings or Settings(), ToolActivities()
        self.tools = Pack(*tools, Toolset(recorded=self.activities.find))
        self.task_queue = f"{self.settings.task_queue}-app-{name or _default_name()}"
        self._lease, self._resume_within = lease, resume_within
        self.interceptors: list[Interceptor] = []
        self._engine: Engine | None = None
        self._starting = threading.Lock()

    def middleware(
        self,
        *,
        principal: PrincipalSource | None = None,
        policy: Policy | None = None,
        on_refusal: OnRefusal | None = None,
        keep_open: timedelta | None = None,
    ) -> SagaMiddleware:
        """Make each run of a ``create_agent`` agent a saga, with its subagents. List it first.

        A run that ends normally commits, or raises ``SagaRolledBack``. A run that raises is rolled back, and keeps its
        own exception. Inside a ``transaction``, the run is part of that. The arguments are those of ``transaction``.

        Example::

            sagas.middleware(principal=lambda runtime: Principal(user=runtime.context.user_id))
        """
        instrument()
        return (OpenSagaMiddleware if keep_open else SagaMiddleware)(
            self._begin, Terms(principal, policy, on_refusal, keep_open)
        )

    def transaction(
        self,
        *,
        principal: PrincipalSource | None = None,
        policy: Policy | None = None,
        on_refusal: OnRefusal | None = None,
        keep_open: timedelta | None = None,
    ) -> TransactionBlock:
        """Make a ``with`` or ``async with`` block a saga: any graphs, and plain calls of declared tools.

        If a graph is interrupted, the saga stays open, and continues in the block that resumes the graph.

        Args:
            principal: On whose behalf it runs, or a function that reads this from LangGraph's ``Runtime``.
            policy: Its limits and approvals; by default those that the tools declare.
            on_refusal: If a refused effect was not tried again with success: ``rollback`` (default) or ``continue``.
            keep_open: Instead of committing, wait this long for the next message of the graph's thread, then roll back.
                A block without it commits; so does the tool ``commit_transaction``, which the middleware adds.

        Raises:
            SagaRolledBack: It did not commit; ``report`` says what was undone, ``__cause__`` what the block raised. A
                cancel, a ``KeyboardInterrupt`` and any error before the first step pass unchanged.
            TemporalUnreachable: Raised before an effect, or if the saga's end is not known.

        Example::

            with sagas.transaction(principal=Principal(user="u42")):
                graph.invoke({"messages": ["A flight and a hotel in Oslo"]})
        """
        instrument()
        return TransactionBlock(self._begin, Terms(principal, policy, on_refusal, keep_open))

    async def client(self) -> Client:
        """Its Temporal client, for ``countermand.operations``. Raises ``TemporalUnreachable``."""
        engine = self._running_engine()
        return await Mode.ASYNC.wait(engine.submit(engine.client()))

    def close(self) -> None:
        """Roll back the runs that are still going on, and stop the worker. Interrupted runs stay open."""
        if self._engine is not None:
            self._engine.close()

    def __enter__(self) -> Self:
        engine = self._running_engine()
        engine.submit(engine.client()).result()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        await self.client()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.close)

    def _begin(self, terms: Terms) -> Transaction:
        return Transaction(self._running_engine(), terms, lease=self._lease, resume_within=self._resume_within)

    def _running_engine(self) -> Engine:
        with suppress(RuntimeError):
            self.activities.loop = asyncio.get_running_loop()
        with self._starting:
            if self._engine is None or not self._engine.running:
                self._engine = Engine(self.settings, self.tools, self.activities, self.task_queue, [*self.interceptors])
                # It connects while the model thinks, and takes up the rollbacks that an earlier process has left.
                self._engine.submit(self._engine.client())
            return self._engine


def load_application(name: str) -> Countermand:
    """The ``Countermand`` that a command names as ``module:attribute``. Raises ``ToolDeclarationError``."""
    sagas = import_named(name, "the command")
    if not isinstance(sagas, Countermand):
        raise ToolDeclarationError(f"{name!r} is not a Countermand: name the module and its variable, as in app:sagas")
    return sagas


def _default_name() -> str:
    """The same whether the calling file is run or imported; for a notebook, its folder counts."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals is globals():
        frame = frame.f_back
    path = Path((frame.f_globals if frame else {}).get("__file__", ".")).resolve()
    return f"{path.stem}-{hashlib.sha256(bytes(path)).hexdigest()[:8]}"
