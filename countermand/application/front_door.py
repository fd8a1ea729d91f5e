"""``Countermand``: an application's sagas."""

# ruff: noqa: PLC0415 - chats, batches and plans are imported on first use: an application that only guards its own
# graph would otherwise take twice as long to start.

import asyncio
import inspect
import threading
import uuid
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, cast

from langgraph.pregel import Pregel  # pyright: ignore[reportMissingTypeStubs]
from temporalio.client import Client
from temporalio.worker import Interceptor

from countermand._env_file import load_env_file
from countermand.agents.team.definition import ServedGraph, Team
from countermand.agents.team.packs import Pack
from countermand.application.block import TransactionBlock
from countermand.application.calls.transaction import OnRefusal, PrincipalSource, Terms, Transaction
from countermand.application.engine.activities import ToolActivities
from countermand.application.engine.engine import Engine
from countermand.application.engine.waiting import Mode, blocking
from countermand.application.graphs.instrumentation import instrument
from countermand.application.graphs.middleware import SagaMiddleware, marker_within
from countermand.application.graphs.open_sagas import OpenSagaMiddleware
from countermand.application.names import checked_id, default_name
from countermand.saga.history.ledgers import all_steps
from countermand.saga.model.plan import Plan
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaReport
from countermand.saga.model.serving import tools_of
from countermand.saga.model.tool import Declared
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal
from countermand.saga.recovery.revoke import revoke as revoke_saga
from countermand.saga.recovery.sagas import read_saga
from countermand.settings import Settings

if TYPE_CHECKING:
    from countermand.agents.swarm.report import LineReport
    from countermand.application.conversation import Conversation


class Countermand:
    """Runs the calls of declared tools as sagas, on embedded servers or on the cluster in the settings.

    Creating it starts nothing. Its first transaction connects and starts a worker in a background thread, which stops
    when the process exits. ``with sagas:`` or ``async with sagas:`` does both explicitly, as in a server's lifespan.
    Methods that wait have an async twin, as in LangChain: ``revoke`` and ``arevoke``.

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
        *tools: Declared | Toolset,
        name: str | None = None,
        lease: timedelta = timedelta(seconds=30),
        resume_within: timedelta = timedelta(days=1),
        settings: Settings | None = None,
    ) -> None:
        name = default_name(inspect.currentframe()) if name is None else checked_id("name", name)
        if not all(type(time) is timedelta and time > timedelta() for time in (lease, resume_within)):
            raise ValueError(f"lease is {lease!r} and resume_within is {resume_within!r}: pass positive timedeltas")
        if settings is None:
            load_env_file()
        self.settings, self.activities = settings or Settings(), ToolActivities()
        self.tools = Pack(*tools, Toolset(recorded=self.activities.find))
        self.task_queue = f"{self.settings.task_queue}-app-{name}"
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
        own exception. Inside a ``transaction``, the run is part of that; a graph with the agent as a node is one saga.

        Args:
            principal: The user and tenant, or a function that reads them from LangGraph's ``Runtime``.
            policy: Limits and approvals; by default those that the tools declare.
            on_refusal: What to do if the run ends with a refused call: ``rollback`` (default) or ``continue``.
            keep_open: Keep the saga open this long for the thread's next message; see ``transaction``.

        Returns:
            The middleware for ``create_agent``.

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

    def serve(self, graph: Pregel[Any, Any, Any, Any], *, name: str, policy: Policy | None = None) -> Team:
        """Let this process answer conversations and batches with a graph until it closes, as ``--graph`` does.

        Args:
            graph: A compiled graph with ``messages``, or an ``@entrypoint`` that takes a text or messages. It runs on
                an event loop of its own, without its checkpointer.
            name: The same in all processes that serve this graph.
            policy: By default that of its middleware.

        Returns:
            A team that represents the graph; pass it to ``chat`` or ``run_batch``.

        Raises:
            CountermandError: The graph can't hold a conversation.

        Example::

            sagas.chat(sagas.serve(agent, name="travel")).say("A flight to Oslo")
        """
        from countermand.application.turns.entrypoints import as_chat_graph
        from countermand.application.turns.host import GraphHost

        instrument()
        served, marker = ServedGraph(name=name, task_queue=self.task_queue, lease=self._lease), marker_within(graph)
        host, engine = GraphHost(as_chat_graph(graph), served.run_queue, self._begin), self._running_engine()
        engine.submit(host.start(engine, self.settings)).result()
        terms = marker.terms if marker else Terms(None, None, None)
        return Team(agents=(), graph=served, policy=policy or terms.policy or Policy(), keep_open=terms.keep_open)

    def chat(
        self,
        team: Team | str | None = None,
        *,
        model: str | None = None,
        session: str | None = None,
        principal: Principal = ANONYMOUS,
    ) -> "Conversation":
        """Begin or continue a conversation, in which each message is a saga.

        Args:
            team: A team, its name in a pack, or its YAML file; by default the first team of this object's packs.
                If it has models as objects and there are several processes, list it in a pack.
            model: As in ``--model``, for the agents that have none; by default that of the settings.
            session: The conversation's id; by default a new one. Another tenant, team or model can't continue it.
            principal: Who is speaking.

        Returns:
            The conversation; its ``say`` sends a message.

        Example::

            turn = Countermand(LIBRARY).chat(model="openai:gpt-5").say("Lend me Dune")  # or: await ….asay(…)
        """
        from countermand.agents.conversation.client import Chat
        from countermand.application.conversation import Conversation
        from countermand.runtime.approver import options_of

        agents, chosen = self._team_and_model(team, model)
        name = checked_id("session", session or f"chat-{uuid.uuid4().hex}")

        async def connect() -> Chat:
            chat = Chat(
                client=await self._client_for(agents),
                task_queue=self.task_queue,
                session=name,
                model=chosen,
                team=agents,
                options=options_of(self.settings),
                tenant=principal.tenant,
            )
            await chat.check_unchanged(name)
            return chat

        return Conversation(connect, name, principal.user)

    async def arun_plan(self, plan: Plan, *, saga_id: str | None = None) -> SagaReport:
        """Run a fixed plan of this object's tools, and return its report, also after a rollback.

        Args:
            plan: Options that it does not set come from the settings.
            saga_id: Names the business transaction: a repeated call returns the report of the first.

        Raises:
            WorkflowAlreadyStartedError: The id was used for other steps, or for another principal.

        Example::

            report = sagas.run_plan(Plan(steps=(PlannedStep(tool="lend_book", args={"book_id": 1}),)), saga_id="loan-7")
        """
        from countermand.runtime.approver import options_of
        from countermand.saga.planned import execute_plan

        client = await self.client()
        options = options_of(self.settings).model_copy(update=plan.options.model_dump(exclude_unset=True))
        plan, saga_id = plan.model_copy(update={"options": options}), saga_id or f"plan-{uuid.uuid4().hex}"
        return await execute_plan(client, plan, saga_id=saga_id, task_queue=self.task_queue)

    async def arun_batch(
        self,
        lines: Iterable[str | JsonObject] | Path,
        *,
        batch_id: str,
        team: Team | str | None = None,
        model: str | None = None,
        concurrency: int = 32,
        principal: Principal = ANONYMOUS,
    ) -> "list[LineReport]":
        """Run one saga for each line, as ``swarm run`` does, and return the batch's results in the order of its lines.

        Args:
            lines: Requests in plain words, the objects of a JSONL file, or a file.
            batch_id: Repeating the call resumes the batch: no line takes effect twice.
            team: As in ``chat``.
            model: As in ``chat``.
            concurrency: How many sagas run at once.
            principal: On whose behalf they run.

        Raises:
            CountermandError: A line is invalid, so that none was run; or the batch was cancelled.

        Example::

            endings = [line.ending for line in sagas.run_batch(["Lend me Dune", "Lend me Emma"], batch_id="monday")]
        """
        from countermand.agents.swarm.batch_store import split_into_pages
        from countermand.agents.swarm.client import check_batch_id
        from countermand.agents.swarm.state import SwarmState
        from countermand.application.batches import read_lines, run_to_end
        from countermand.runtime.approver import options_of

        agents, chosen = self._team_and_model(team, model)
        checked = read_lines(lines, self.tools)
        check_batch_id(checked_id("batch_id", batch_id))
        client = await self._client_for(agents)
        state = SwarmState(
            batch=split_into_pages(batch_id, checked)[0],
            model=chosen,
            team=agents,
            principal=principal,
            options=options_of(self.settings),
            concurrency=concurrency,
        )
        return await run_to_end(client, checked, state, self.task_queue)

    async def alookup(self, saga_id: str) -> SagaReport:
        """Return a saga's current report, including any recovery or revocation.

        Args:
            saga_id: The ``id`` of an earlier report, or one from ``countermand saga list``.

        Raises:
            CountermandError: No saga has this id.

        Example::

            if sagas.lookup("loan-7").state is SagaState.COMMITTED: ...
        """
        return (await read_saga(await self.client(), saga_id)).as_report()

    async def arevoke(self, saga_id: str, *, by: str, reason: str) -> SagaReport:
        """Undo a committed saga, once. The report's ``residuals`` list what remains, such as an e-mail.

        Args:
            saga_id: The saga. Check first that your user may revoke it.
            by: Who decided, for the audit log.
            reason: The reason, for the audit log.

        Raises:
            NotRevocable: It did not commit, or did nothing that can be undone.
            ToolMissing: This process does not have one of its undos.

        Example::

            report = sagas.revoke("loan-7", by="grace", reason="lent twice")
        """
        actor = f"operator:{checked_id('by', by)}"
        client = await self.client()
        for step in await all_steps(client, saga_id):
            # A worker without the tool would never respond.
            tools_of(client).named(step.tool)
        return await revoke_saga(client, saga_id, by=by, actor=actor, reason=reason)

    run_plan = blocking(arun_plan)
    run_batch = blocking(arun_batch)
    lookup = blocking(alookup)
    revoke = blocking(arevoke)

    async def client(self) -> Client:
        """Return its Temporal client, for use with ``countermand.operations``. Connects if necessary.

        Raises:
            TemporalUnreachable: The connection failed.

        Example::

            report = await settled(await sagas.client(), report)
        """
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
        self.activities.loop = asyncio.get_running_loop()
        await self.client()
        return self

    async def __aexit__(self, *_error: object) -> None:
        await asyncio.to_thread(self.close)

    def _team_and_model(self, team: Team | str | None, model: str | None) -> tuple[Team, str]:
        from countermand.agents.models.files import grant_model
        from countermand.agents.models.names import check_model_name, with_absolute_paths
        from countermand.agents.team.files import load_team
        from countermand.tools.builtin.toolset import BUILTIN

        team = team if isinstance(team, Team) else load_team(team, Pack(BUILTIN, self.tools))
        if all(agent.model for agent in team.agents):
            return team, ""
        model = with_absolute_paths(model or self.settings.model)
        check_model_name(model, self.tools.models)
        grant_model(model, self.settings.state_folder)
        return team, model

    async def _client_for(self, team: Team) -> Client:
        client = await self.client()
        cast("Pack", tools_of(client)).add_models(team)
        return client

    def _begin(self, terms: Terms) -> Transaction:
        with suppress(RuntimeError):
            self.activities.loop = asyncio.get_running_loop()
        return Transaction(self._running_engine(), terms, lease=self._lease, resume_within=self._resume_within)

    def _running_engine(self) -> Engine:
        if self._engine is not None:
            self._engine.check_not_forked()
        with self._starting:
            if self._engine is None or not self._engine.running:
                self._engine = Engine(self.settings, self.tools, self.activities, self.task_queue, [*self.interceptors])
                # It connects while the model thinks, and takes up the rollbacks that an earlier process has left.
                self._engine.submit(self._engine.client())
            return self._engine
