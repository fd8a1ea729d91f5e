"""``CoreApplication``: what a ``Countermand`` does without chats and batches: sagas, their reports and revocations."""

# ruff: noqa: PLC0415 - revocations are imported on first use, so that an application starts faster.

import asyncio
from collections.abc import Collection, Iterable
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any, Self, cast, overload

from langchain_core.runnables import RunnableConfig
from langgraph.pregel import Pregel
from temporalio.client import Client
from temporalio.worker import Interceptor

from countermand._env_file import load_env_file
from countermand.agents.langgraph.approvals import ApprovalForm
from countermand.agents.langgraph.declared_copies import with_declared_copies
from countermand.agents.langgraph.graph_tools import tools_in
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import (
    CommitCheck,
    OnFork,
    OnInterrupt,
    OnRollback,
    OnUndeclared,
    PrincipalSource,
    TransactionOptions,
)
from countermand.agents.langgraph.threads.thread import GraphThread
from countermand.agents.langgraph.transaction.run_recorder import RunRecorder
from countermand.agents.langgraph.transaction.tool_activities import ToolActivities
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.langgraph.wrap import WrapArguments, wrap, wrapping_of
from countermand.agents.notices import NoticeRenderer
from countermand.application.engine import ApplicationEngine, EngineRegistry, WorkerOptions
from countermand.application.names import checked_default_name, checked_id, default_name, task_queue_of
from countermand.application.reports import report_in, report_of_saga, report_of_thread
from countermand.application.transaction_block import TransactionBlock
from countermand.saga.client.loop_bridge import AsyncCaller, SyncCaller, blocking
from countermand.saga.model.access import UNSET_SCOPE, Scope, UnsetScope
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.masking import declare_not_secret
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.tool_spec import DeclaredTool
from countermand.saga.model.toolset import Toolset
from countermand.saga.pipeline.inner_calls import outer_attempt, outer_call
from countermand.saga.workflows.messages import RollbackMode
from countermand.settings import Settings

if TYPE_CHECKING:
    from countermand.saga.revocation.client import RevocationReport
    from countermand.saga.revocation.selection import Selection

_engines = EngineRegistry()


class CoreApplication[EngineT: ApplicationEngine]:
    """Runs graphs and blocks of code as sagas. ``Countermand`` documents the arguments, and chooses the engine."""

    _engine_type: type[EngineT]

    def __init__(
        self,
        *tools: DeclaredTool | Toolset,
        name: str | None = None,
        lease: timedelta = timedelta(seconds=30),
        resume_within: timedelta = timedelta(days=1),
        undo_context: Iterable[ContextVar[Any] | str] = (),
        not_secret: Iterable[str] = (),
        metrics: str | None = None,
        settings: Settings | None = None,
    ) -> None:
        self._name = None if name is None else checked_id("name", name)
        if not all(type(time) is timedelta and time > timedelta() for time in (lease, resume_within)):
            raise ValueError(f"lease is {lease!r} and resume_within is {resume_within!r}: pass positive timedeltas")
        declare_not_secret(not_secret)
        if settings is None:
            load_env_file()
        self.settings = settings or Settings()
        self.activities = ToolActivities(Toolset(*tools))
        self.activities.listed = tuple(undo_context)
        # ``recorded`` also finds a request's own tool, but only for the saga that has called it.
        self.tools = Toolset(
            *tools, recorded=self.activities.find, registered=self.activities.registry.registered_later
        )
        self._given_tools = tools
        self._lease = lease
        self._resume_within = resume_within
        # Fault injection, and commands such as ``countermand worker``, set these two before the start.
        self.interceptors: list[Interceptor] = []
        self.worker_options = WorkerOptions(metrics=metrics)
        self._engine: EngineT | None = None

    @cached_property
    def task_queue(self) -> str:
        """The task queue of its sagas, which ends with the application's name."""
        # Not in the constructor: no module holds this object until that has returned.
        return task_queue_of(self._name or default_name(self, self.settings), self.settings)

    def add(self, *tools: DeclaredTool | Toolset | AnyGraph) -> None:
        """Register tools, as the constructor does: any process can then undo their calls.

        Call it when each process starts, as in the lifespan that loads the tools of an MCP server. Never add a tool
        that holds one user's account: it would undo the calls of all users.

        Args:
            tools: Declared tools, toolsets, or graphs with such tools in their tool nodes. After ``close``, they may
                replace those that were added before.

        Raises:
            ToolDeclarationError: One is not declared, needs a ``lifespan``, or has the name of another that was given.

        Example::

            sagas.add(book_flight)
        """
        members = [Toolset(*tools_in(each).values()) if isinstance(each, Pregel) else each for each in tools]
        self.activities.registry.add(Toolset(*members))

    def wrap[GraphT: AnyGraph](
        self,
        graph: GraphT,
        *,
        principal: PrincipalSource | None = None,
        policy: Policy | None = None,
        rollback: RollbackMode = "on_refusal",
        on_rollback: OnRollback = "raise",
        notice: NoticeRenderer | None = None,
        approvals: ApprovalForm = "structured",
        progress: bool = False,
        keep_open: timedelta | None = None,
        reads: Collection[str] = (),
        undeclared: OnUndeclared = "report",
        on_interrupt: OnInterrupt | None = None,
        on_fork: OnFork = "tell",
        check: CommitCheck | None = None,
        may_end_early: Collection[str] = (),
    ) -> GraphT:
        """Make each run of a graph a saga, with its subgraphs and subagents. Wrap the outermost graph.

        A run commits if it is seen to finish, and otherwise raises ``SagaRolledBack``. A run that raises is rolled
        back, and keeps its own exception if nothing of it remains. Inside a ``transaction`` or another wrapped graph, a
        run is part of that saga, and raises when it starts if one of its options can't apply there.

        A run whose ``configurable`` has an ``idempotency_key`` takes effect once, and a repeat gets its result.

        Args:
            graph: A compiled graph, such as one from ``create_agent``, or an ``@entrypoint``. It is not changed.
                A test's mock of a graph is returned as it is.
            principal: The user and tenant, or a function that reads them from LangGraph's ``Runtime``. By default the
                run is anonymous.
            policy: Limits and approvals; by default those that the tools declare.
            rollback: What undoes a run. With ``on_refusal``, that is a refusal that no later call has replaced,
                unfinished work, an error or a cancellation. With ``on_error``, it is only an error or a cancellation
                that ends the run, or a pause that is never resumed. With ``on_request``, it is none of these.
                ``abort_transaction``, a failed ``check`` and a revocation always undo it. A run that has failed and is
                not undone is reported as ``kept``.
            on_rollback: With ``return``, a run returns its last state instead of raising ``SagaRolledBack``. That state
                must have ``messages``, which then end with a notice of what was undone.
            notice: A sync function that gets a ``CustomerNotice`` and returns its text, in any language; or
                ``CustomerTexts``, with a function for each kind of text. If one raises, returns no text or takes more
                than 10 seconds, the default English text is used.
            approvals: How a run asks for an approval: by an interrupt in the format of LangChain's human-in-the-loop
                middleware (``structured``), or with a sentence that takes "yes" or "no" (``text``). Both need a
                checkpointer. With ``inbox``, the call blocks until ``countermand approvals`` or the web page decides.
            progress: Whether each step, each undo and the report write an event to the ``custom`` stream.
            keep_open: How long the saga stays open for the thread's next message, instead of committing; see
                ``KeepOpenMiddleware``. It can't be combined with ``on_request``.
            reads: The names of undeclared tools that have no effect, or patterns such as ``get_*``.
            undeclared: What happens to any other undeclared tool. With ``report``, a rollback names it if it has run.
                With ``refuse``, the run stops before that tool starts.
            on_interrupt: Whether a node's own ``interrupt()`` ends a turn (``commit``), or pauses unfinished work
                (``hold``); or one of these by node: ``{"listen": "commit"}``. Without it, such a pause after an effect
                fails the run.
            on_fork: What happens to the committed sagas that an edited message or a regenerated answer leaves behind:
                the new branch gets a message about them (``tell``), or they are revoked first (``undo``).
            check: A function, sync or async, that gets the final state and the report of a run before its commit and
                its queued calls, also if the run had no effect. If it returns False, raises, or takes longer than the
                ``lease``, the saga is rolled back.
            may_end_early: The nodes whose early end leaves no work undone, such as one that writes a title, or a
                middleware that ends a finished agent. A node in a subgraph has a path: ``tools/research/*``.

        Returns:
            A graph of the same class.

        Raises:
            TypeError: It is not a compiled graph.
            ValueError: It is wrapped already, or an option is invalid.
            CountermandError: A node is a wrapped graph with an option that can't apply within this one, or the
                installed LangGraph is not supported.

        Example::

            policy = Policy(limits=Limits(tools={"book_flight": Limit(count=2)}))
            agent = sagas.wrap(create_agent(model, [book_flight]), policy=policy)
            state = agent.invoke({"messages": ["A flight to Oslo"]})
            assert sagas.report(state).state == "committed"
        """
        options = TransactionOptions(
            principal=principal,
            policy=policy,
            rollback=rollback,
            on_rollback=on_rollback,
            notice=notice,
            approvals=approvals,
            progress=progress,
            keep_open=keep_open,
            reads=reads,
            undeclared=undeclared,
            on_interrupt=on_interrupt,
            on_fork=on_fork,
            check=check,
            may_end_early=may_end_early,
        )
        if Pregel in type(graph).__mro__:  # A test's mock passes ``isinstance``, and has no nodes.
            graph = with_declared_copies(graph, self.activities.registry.registered)
        wrapped = wrap(graph, WrapArguments(self, self._begin, options, lambda: self._running_engine().run_throttle))
        if wrapping_of(wrapped):  # A test's mock has no tools.
            self.activities.registry.discover(tools_in(wrapped).values())
        return wrapped

    @overload
    def report(self, saga_id: str, /, *, scope: Scope = ...) -> SagaReport: ...
    @overload
    def report(self, result: object, /) -> SagaReport | None: ...
    @overload
    def report(self, graph: AnyGraph, /, config: RunnableConfig, *, scope: Scope = ...) -> SagaReport | None: ...
    def report(
        self, source: object, /, config: RunnableConfig | None = None, *, scope: Scope | UnsetScope = UNSET_SCOPE
    ) -> SagaReport | None:
        """Return the report of a run, of a saga, or of a thread's last run; None if that run had no step.

        A result has the report from the end of its run. The other two are current, with any recovery or revocation.

        Args:
            source: What ``invoke`` of a wrapped graph has returned, or the last state of a stream that has ended; or
                the ``id`` of a saga; or with ``config``, a wrapped graph that has a checkpointer.
            config: The thread; with a ``checkpoint_id``, the run that has written that checkpoint.
            scope: The signed-in user, who then finds only the sagas that they have started or that act for them.

        Raises:
            TypeError: The result is not a dict, or its run was part of a ``transaction``, which has the report.
            SagaNotFound: No saga of the scope has this id.
            ValueError: The graph has no checkpointer, the config names no thread, or the scope names no user.

        Example::

            agent = sagas.wrap(create_agent(model, [book_flight]))
            report = sagas.report(agent.invoke({"messages": ["A flight to Oslo"]}))
            assert sagas.report(report.id).state == "committed"
        """
        if config is not None:
            thread = GraphThread.of(cast("AnyGraph", source), config)
            engine = self._running_engine()
            return SyncCaller(engine.submit, partial(report_of_thread, engine.client, thread, scope)).wait()
        if isinstance(source, str):
            return blocking(report_of_saga)(self.client, source, scope)
        return report_in(source)

    @overload
    async def areport(self, saga_id: str, /, *, scope: Scope = ...) -> SagaReport: ...
    @overload
    async def areport(self, result: object, /) -> SagaReport | None: ...
    @overload
    async def areport(self, graph: AnyGraph, /, config: RunnableConfig, *, scope: Scope = ...) -> SagaReport | None: ...
    async def areport(
        self, source: object, /, config: RunnableConfig | None = None, *, scope: Scope | UnsetScope = UNSET_SCOPE
    ) -> SagaReport | None:
        """Like ``report``. It reads a thread with the checkpointer's async methods.

        Args:
            source: A run's result, a saga's id, or a wrapped graph.
            config: The graph's thread.
            scope: The signed-in user.
        """
        if config is not None:
            thread = GraphThread.of(cast("AnyGraph", source), config)
            engine = self._running_engine()
            return await AsyncCaller(engine.submit, partial(report_of_thread, engine.client, thread, scope)).wait()
        if isinstance(source, str):
            return await report_of_saga(self.client, source, scope)
        return report_in(source)

    def transaction(
        self,
        *,
        principal: PrincipalSource | None = None,
        policy: Policy | None = None,
        rollback: RollbackMode = "on_refusal",
        keep_open: timedelta | None = None,
        idempotency_key: str | None = None,
        notice: NoticeRenderer | None = None,
    ) -> TransactionBlock:
        """Make a ``with`` or ``async with`` block a saga: plain calls of declared tools, and runs of wrapped graphs.

        If a graph is interrupted, the saga stays open, and continues in the block that resumes the graph.

        Args:
            principal: On whose behalf it runs, or a function that reads this from LangGraph's ``Runtime``.
            policy: Its limits and approvals; by default those that the tools declare.
            rollback: What undoes the block, as in ``wrap``.
            keep_open: Instead of committing, wait this long for the next message of the graph's thread, then roll back.
                A block without it commits; so does the tool ``commit_transaction`` of ``KeepOpenMiddleware``.
            idempotency_key: Names the request. In a repeat, the block's calls are not made, and return the results of
                the first; after a complete rollback, they are made again.
            notice: Writes the notices for the threads of the graphs that run in the block, as in ``wrap``.

        Raises:
            IdempotencyError: The block makes other calls than the one that has committed with its key.
            SagaRolledBack: It did not commit; ``report`` says what was undone, ``__cause__`` what the block raised. A
                cancel, a ``KeyboardInterrupt`` and any error before the first step pass unchanged.
            Overloaded: The process could not begin the saga in time. Nothing was done.
            TemporalUnreachable: Raised before an effect, or if the saga's end is not known.

        Example::

            with sagas.transaction(principal=Principal(user="u42")) as saga:
                book_flight("Oslo")
                book_flight("Bergen")
            assert saga.report.state == "committed"
        """
        options = TransactionOptions(
            principal=principal,
            policy=policy,
            rollback=rollback,
            keep_open=keep_open,
            idempotency_key=idempotency_key,
            notice=notice,
        )
        return TransactionBlock(self._begin, options)

    async def arevoke(
        self,
        saga_id: str,
        *,
        by: str,
        reason: str,
        scope: Scope | UnsetScope = UNSET_SCOPE,
        despite_conflicts: bool = False,
    ) -> SagaReport:
        """Undo a committed saga, once. The report's ``residuals`` list what remains, such as an e-mail.

        Args:
            saga_id: The saga.
            by: Who decided, for the audit log.
            reason: The reason, for the audit log.
            scope: The signed-in user, who reaches only the sagas that they have started; or an operator's tenant.
                Only a saga without a principal needs none.
            despite_conflicts: Undo the steps up to the first conflict, which an operator then keeps or overwrites.

        Raises:
            NotRevocable: It is outside the scope, did not commit, did nothing that can be undone, has a conflict or
                can't be checked; or its policy has ``four_eyes``, which needs ``preview_revoke`` and another person's
                ``confirm_revoke``.
            ToolMissing: This process does not have one of its undos.
            ValueError: The scope names no user, or is missing for a saga that has a principal.

        Example::

            with sagas.transaction() as saga:
                book_flight("Oslo")
            report = await sagas.arevoke(saga.id, by="grace", reason="booked twice")
            assert report.state == "compensated"
        """
        from countermand.application.revocations import revoke_saga

        return await revoke_saga(
            self.client, saga_id, by=by, reason=reason, scope=scope, despite_conflicts=despite_conflicts
        )

    async def apreview_revoke(
        self, selection: "Selection", *, by: str, scope: Scope | UnsetScope = UNSET_SCOPE
    ) -> "RevocationReport":
        """Show what revoking some of this application's sagas would do. Nothing changes until ``confirm_revoke``.

        Args:
            selection: The sagas.
            by: Who asks, for the audit log.
            scope: As in ``revoke``. Without it, no saga that matches may have a principal.

        Raises:
            NotRevocable: No committed saga of the scope matches, or the ``last`` one is not known yet.
            ValueError: The scope names no user, or is missing although a saga that matches has a principal.

        Example::

            with sagas.transaction() as saga:
                book_flight("Oslo")
            preview = await sagas.apreview_revoke(Selection(id=saga.id), by="grace")
            report = await sagas.aconfirm_revoke(preview.id, by="grace", reason="booked twice")
            assert report.done.sagas == {"compensated": 1}
        """
        from countermand.application.revocations import preview

        own = selection.model_copy(update={"task_queue": selection.task_queue or self.task_queue})
        return await preview(self.client, own, by=by, scope=scope)

    async def aconfirm_revoke(
        self, preview_id: str, *, by: str, reason: str, scope: Scope | UnsetScope = UNSET_SCOPE
    ) -> "RevocationReport":
        """Revoke those sagas of a preview that can be undone, and wait for the report. A repeat undoes nothing more.

        Args:
            preview_id: The ``id`` of the preview.
            by: Who confirms, for the audit log.
            reason: The reason, for the audit log.
            scope: As in ``preview_revoke``. A user can confirm only a preview that was made with their scope.

        Raises:
            NotRevocable: The preview is outside the scope, has expired or has nothing to undo; or ``four_eyes`` needs
                another person.
            ValueError: The scope names no user, or is missing although the preview was made with one.
        """
        from countermand.application.revocations import confirm

        return await confirm(self.client, preview_id, by=by, reason=reason, scope=scope)

    revoke = blocking(arevoke)
    preview_revoke = blocking(apreview_revoke)
    confirm_revoke = blocking(aconfirm_revoke)

    async def client(self) -> Client:
        """Return its Temporal client, for use with ``countermand.operations``. Connects if necessary.

        Raises:
            TemporalUnreachable: The connection failed.
        """
        engine = self._running_engine()
        return await AsyncCaller(engine.submit, lambda _: engine.client()).wait()

    def close(self) -> None:
        """Roll back the runs that are still going on, and stop the worker, unless another object shares it.

        Interrupted runs stay open, and other workers continue the turns of a served graph.
        """
        self.activities.registry.allow_replacements()
        if (engine := self._engine) is not None:
            engine.owners.discard(self)
            if not engine.owners:
                engine.close()

    def __enter__(self) -> Self:
        engine = self._running_engine()
        engine.submit(engine.start()).result()
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        engine = self._running_engine()
        await AsyncCaller(engine.submit, lambda _: engine.start()).wait()
        self.activities.loop = asyncio.get_running_loop()  # For async undos, also before this process begins a saga.
        return self

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.close)

    def _begin(self, options: TransactionOptions) -> Transaction:
        is_in_undo = outer_attempt.get() is not None and outer_call() is None
        if is_in_undo:
            # That saga would have new keys in each attempt, and could pause or roll back without failing the undo.
            raise ToolRefused("an undo can't run a wrapped graph or a transaction(): call the declared tools directly")
        engine = self._running_engine()
        # Async undos run on the application's loop, to which its clients are bound. Sync code has no loop.
        with suppress(RuntimeError):
            self.activities.loop = asyncio.get_running_loop()
        transaction = Transaction(engine, options, lease=self._lease, resume_within=self._resume_within)
        if self.settings.record_runs:
            transaction.record_with(RunRecorder())
        return transaction

    def _running_engine(self) -> EngineT:
        """Return this object's engine. At the first use, and after ``close``, share an equal engine or start one."""
        if (engine := self._engine) is not None:
            engine.check_not_forked()
            if engine.running and self in engine.owners:
                return engine

        key = (self.task_queue, self._name, self.settings, self.worker_options)
        parts = (*self._given_tools, *self.activities.registry.added.values(), *self.interceptors)
        given = (self.settings, self.tools, self.activities, self.task_queue, [*self.interceptors])
        assumed_name = None if self._name else checked_default_name(self.task_queue, self.settings)
        start = partial(self._engine_type, *given, default_name=assumed_name, worker_options=self.worker_options)
        self._engine = engine = cast("EngineT", _engines.acquire(self, key, parts, start))

        engine.adopt(self.activities)
        self.activities = engine.activities
        self.tools = engine.tools
        return engine
