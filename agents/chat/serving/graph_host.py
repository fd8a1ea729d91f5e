"""``GraphHost``: the graphs that the workers of a process run, and the activity that runs them.

Each ``CountermandPlugin`` has one ``GraphHost``.
"""

import asyncio
from collections.abc import AsyncGenerator, Coroutine
from concurrent.futures import Future
from contextlib import asynccontextmanager
from contextvars import Context, copy_context
from dataclasses import dataclass, field
from datetime import timedelta
from typing import TYPE_CHECKING, Any, override

from temporalio import activity
from temporalio.client import Client
from temporalio.exceptions import ApplicationError

from countermand.agents.chat.serving.deferred_saga import DeferredSaga
from countermand.agents.chat.serving.event_loop import GraphEventLoop
from countermand.agents.chat.store import ConversationStore
from countermand.agents.chat.turn_io import WRITE_NOTICE, TurnInput, TurnResult
from countermand.agents.chat.workflows.graph_turn import RUN_GRAPH
from countermand.agents.chat.workflows.run_io import GraphRunInput, GraphRunOutput
from countermand.agents.langgraph.transaction.engine import TransactionEngine
from countermand.agents.langgraph.transaction.tool_activities import ToolActivities
from countermand.agents.models.prices import Prices
from countermand.agents.notices import NoticeRenderer, NoticeRequest, build_notice, in_own_words, render, texts_in
from countermand.cache.session_feed import SessionFeed
from countermand.saga.execution.activity_context import heartbeats
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.local_activities import attempt_timeout
from countermand.saga.model.toolset import Toolset
from countermand.saga.pipeline.pipeline import AttemptPipeline

if TYPE_CHECKING:
    from countermand.agents.chat.serving.graph_runner import GraphRunner
    from countermand.agents.langgraph.internals import AnyGraph
    from countermand.agents.langgraph.options import TransactionOptions
    from countermand.agents.langgraph.transaction.transaction import TransactionFactory


@dataclass(frozen=True)
class HostedGraph:
    """A graph that workers run.

    Attributes:
        begin: Begins the graph's transactions. By default, they use the engine of the plugin's workers.
        loop: If an async factory has built the graph, the event loop to which the graph's clients are bound.
    """

    graph: AnyGraph
    begin: TransactionFactory | None = None
    loop: GraphEventLoop | None = None


class GraphHost:
    """Runs the graphs that are added to it.

    Attributes:
        prices: Replace the list prices of models.
    """

    def __init__(
        self,
        toolset: Toolset,
        conversations: ConversationStore,
        feed: SessionFeed | None,
        prices: Prices,
        pipeline: AttemptPipeline,
    ) -> None:
        self.prices = prices
        self._toolset = toolset
        self._conversations = conversations
        self._feed = feed
        self._pipeline = pipeline
        self._added: dict[str, HostedGraph] = {}
        self._workers: _SharedWorkerState | None = None

    def add(self, name: str, graph: HostedGraph) -> None:
        """Serve a graph under the name by which turns refer to it, in place of any other with that name."""
        self._added[name] = graph

    @asynccontextmanager
    async def hosting(self, client: Client) -> AsyncGenerator[None]:
        """Keep what graphs need alive while a worker runs in this block.

        Several workers can be in such blocks at once. Graphs see the context variables of the first block, and their
        loops and engine are stopped when the last block ends.
        """
        if self._workers is None:
            self._workers = _SharedWorkerState(client, copy_context())
        workers = self._workers
        workers.count += 1
        try:
            yield
        finally:
            workers.count -= 1
            if not workers.count:
                self._workers = None
                await workers.close()

    @activity.defn(name=RUN_GRAPH)
    async def run_graph(self, given: GraphRunInput) -> GraphRunOutput:
        """Make a run that a turn's saga has started."""
        async with heartbeats(sparse=True):
            return await self.run(given)

    async def run(self, given: GraphRunInput, saga: DeferredSaga | None = None) -> GraphRunOutput:
        """In an activity, run a graph until it ends or has to wait. Its saga is the activity's workflow by default."""
        try:
            runner = self._runner(given.turn.graph.name, given.turn.graph.lease)
            runner.check_model(given.turn.model)
        except CountermandError as error:
            raise ApplicationError(str(error), non_retryable=True) from error
        return await runner.run(given, saga)

    @activity.defn(name=WRITE_NOTICE)
    @attempt_timeout(timedelta(minutes=1))
    async def write_notice(self, graph: str, request: NoticeRequest) -> str:
        """Return the text of a notice. A worker that lacks the graph writes the default, so that no turn waits."""
        from countermand.agents.langgraph.transaction.rollback_notices import read_calls  # noqa: PLC0415 - as below

        calls = await read_calls(activity.client(), request.report)
        return await render(build_notice(request, calls), self._renderer_of(graph))

    async def in_own_words(self, turn: TurnInput, result: TurnResult) -> TurnResult:
        """Let the application write a reply to which we would add a remark in English."""
        write = texts_in(self._renderer_of(turn.graph.name)).get("reply")
        reply = result.reply_to(turn.principal) if write else None
        if reply is None:
            return result
        return result.model_copy(update={"own_text": await in_own_words(reply, write, reply.english, result.saga.id)})

    def _renderer_of(self, graph: str) -> NoticeRenderer | None:
        from countermand.agents.langgraph.wrap import wrapping_of  # noqa: PLC0415 - as below

        wrapping = wrapping_of(self._added[graph].graph) if graph in self._added else None
        return wrapping.options.notice if wrapping else None

    def _runner(self, name: str, lease: timedelta) -> GraphRunner:
        """Return the runner of a graph. The first turn that needs the graph starts the runner."""
        workers = self._workers
        if workers is None:
            # This error is not final, so the turn starts another run, on another worker.
            raise ApplicationError("the worker is stopping")
        if name not in self._added:
            raise CountermandError(f"the worker does not have the graph {name}: serve it there too")
        hosted = self._added[name]
        # Runners are not kept by name, because ``add`` can give the name to another graph.
        graph_id = id(hosted.graph)
        if graph_id not in workers.runners:
            workers.runners[graph_id] = self._start_runner(workers, hosted, lease)
        return workers.runners[graph_id]

    def _start_runner(self, workers: _SharedWorkerState, hosted: HostedGraph, lease: timedelta) -> GraphRunner:
        from countermand.agents.chat.serving.graph_runner import GraphRunner  # noqa: PLC0415 - slow, unless a graph is loaded

        begin = hosted.begin or self._default_begin(workers, lease)
        return GraphRunner(hosted.graph, begin, self._conversations, self._feed, workers.context, loop=hosted.loop)

    def _default_begin(self, workers: _SharedWorkerState, lease: timedelta) -> TransactionFactory:
        """Return the function that begins transactions for a graph that belongs to no ``Countermand``."""
        from countermand.agents.langgraph.transaction.transaction import Transaction  # noqa: PLC0415 - as above

        if workers.engine is None:
            workers.engine = _WorkerEngine(workers.client, self._toolset, workers.context)
        engine = workers.engine
        engine.activities.pipeline = self._pipeline
        engine.prices = self.prices
        engine.checkpoints = self._conversations.checkpointer

        def begin(options: TransactionOptions) -> Transaction:
            return Transaction(engine, options, lease=lease, resume_within=lease)

        return begin


class _WorkerEngine(TransactionEngine):
    """The engine of workers that belong to no ``Countermand``. It uses their event loop and their client."""

    def __init__(self, client: Client, tools: Toolset, context: Context) -> None:
        super().__init__(asyncio.get_running_loop(), tools, ToolActivities(tools), "countermand")
        self._client = client
        self.measure_with(client)
        self._submitted: set[Future[Any]] = set()
        self._worker = self.worker_for_calls(client)
        self._working = asyncio.create_task(self._worker.run(), context=context.copy())

    @override
    async def client(self) -> Client:
        return self._client

    @override
    def submit[T](self, work: Coroutine[object, object, T]) -> Future[T]:
        future = super().submit(work)
        self._submitted.add(future)
        future.add_done_callback(self._submitted.discard)
        return future

    async def close(self) -> None:
        """Stop the engine's worker, and cancel the work that lost runs have left behind."""
        await asyncio.gather(self._worker.shutdown(), self._working)
        for future in self._submitted.copy():
            future.cancel()


@dataclass
class _SharedWorkerState:
    """What the running workers of a plugin share.

    Attributes:
        count: How many workers are running.
        runners: The runner of each graph, by the graph's ``id``.
    """

    client: Client
    context: Context
    count: int = 0
    engine: _WorkerEngine | None = None
    runners: dict[int, GraphRunner] = field(default_factory=lambda: {})  # noqa: PIE807 - typed

    async def close(self) -> None:
        if self.engine is not None:
            await self.engine.close()
        for runner in self.runners.values():
            runner.close()
