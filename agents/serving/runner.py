"""Runs a served graph as the client of its turn's saga. A turn starts a new run after each wait or lost worker."""

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextvars import Context
from copy import copy
from dataclasses import replace
from typing import Any, cast

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AnyMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.errors import GraphDrained
from langgraph.runtime import RunControl
from langgraph.store.base import BaseStore, Op, PutOp, Result
from langgraph.store.memory import InMemoryStore
from langgraph.types import StateSnapshot
from langsmith import get_tracing_context, tracing_context  # pyright: ignore[reportUnknownVariableType]
from temporalio import activity
from temporalio.exceptions import ApplicationError
from typing_extensions import override

from countermand.agents.calls.langgraph_internals import Graph, pending_interrupts
from countermand.agents.calls.remote import RemoteSaga
from countermand.agents.calls.transaction import Begin, Finished, Served, Transaction, TransactionOptions, logger
from countermand.agents.context.attachments import AttachmentReader, user_message
from countermand.agents.context.messages import from_json, provider_messages
from countermand.agents.context.store import EXPIRED, TEXT, ConversationStore
from countermand.agents.graphs.wrap import Wrapping, wrapping_of
from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.files import check_model_files
from countermand.agents.serving.loop import GraphLoop
from countermand.agents.serving.output import Output
from countermand.agents.serving.state import ChatGraph, added_messages, context_for, servable, shown_values
from countermand.agents.serving.thread import TAKEOVER_DELAY, TURN, RunSaver, WriteAhead, last_checkpoint
from countermand.agents.serving.waits import resumption, waits_of
from countermand.agents.turn.messages import ThreadState
from countermand.agents.turn.workflow import GraphTurn, RunInput, RunOutput, Waits, transaction_of
from countermand.cache.checkpoints import SqlSaver
from countermand.cache.feed import Feed
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.values import well_formed
from countermand.tools.langchain import namesakes


class GraphRunner:
    """Runs one graph on an event loop of its own. Any process that serves the graph can continue any of its turns.

    Args:
        graph: The graph. It is wrapped if it is not yet.
        begin: Begins a transaction of the application that serves it.
        conversations: Has the threads, unless the graph has a checkpointer that outlives this process.
        feed: Gets the words of its answers.
        context: The context variables that the graph's code sees.
        loop: The event loop to use in place of its own.

    Raises:
        CountermandError: The graph can't hold a conversation.
    """

    def __init__(
        self,
        graph: Graph,
        begin: Begin,
        conversations: ConversationStore,
        feed: Feed | None,
        context: Context,
        *,
        loop: GraphLoop | None = None,
    ) -> None:
        self.graph = servable(graph, begin)
        self.wrapping = replace(cast("Wrapping", wrapping_of(self.graph)), begin=begin, entrance=None)
        self.conversations = conversations
        self.feed = feed
        self.context = context
        self.checkpointer = _checkpointer_of(self.graph, conversations)
        self.files = AttachmentReader()
        self.has_breakpoints = _has_breakpoints(self.graph)
        self.loop = loop or GraphLoop()
        self._owns_loop = loop is None
        self._stores = defaultdict[str, BaseStore](_ProcessStore)

    async def run(self, given: RunInput) -> RunOutput:
        """Run the graph for a turn, until it ends or has to wait. Call it in an activity."""
        try:
            self.context.copy().run(check_model_files, given.turn.model)
        except ModelUnavailable as error:
            raise ApplicationError(str(error), non_retryable=True) from error
        return await _Run(self, given).run()

    def store_for(self, tenant: str) -> BaseStore:
        """The graph's store for long-term memory. A graph that was written for LangGraph's server has none."""
        return self._stores[tenant] if self.graph.store is None else self.graph.store

    def close(self) -> None:
        """Stop its own event loop."""
        if self._owns_loop:
            self.loop.close()


class _ProcessStore(InMemoryStore):
    """A store for a graph that has none. It warns at the first write, since no other process will find the data."""

    _has_warned = False

    @override
    def batch(self, ops: Iterable[Op]) -> list[Result]:
        return super().batch(self._noted(ops))

    @override
    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return await super().abatch(self._noted(ops))

    def _noted(self, ops: Iterable[Op]) -> list[Op]:
        operations = [*ops]
        if not self._has_warned and any(isinstance(operation, PutOp) for operation in operations):
            self._has_warned = True
            logger.warning("the graph has no store, so what it stores ends with this process: compile it with store=")
        return operations


def _checkpointer_of(graph: ChatGraph, conversations: ConversationStore) -> "BaseCheckpointSaver[Any]":
    """The graph's own checkpointer, or Countermand's if the graph has none or only one in memory."""
    own = cast("Any", graph).checkpointer
    if isinstance(own, BaseCheckpointSaver) and not isinstance(own, InMemorySaver):
        return cast("BaseCheckpointSaver[Any]", own)
    # Compiling tells a checkpointer which types of the state it may load.
    return cast("BaseCheckpointSaver[Any]", graph.builder.compile(conversations.checkpointer).checkpointer)


def _has_breakpoints(graph: Any) -> bool:  # noqa: ANN401 - LangGraph's graphs have no common public type
    """Whether the graph or a subgraph has a breakpoint, which any run that continues the thread would pass."""
    graphs: list[Any] = [graph, *dict(graph.get_subgraphs(recurse=True)).values()]
    return any(getattr(each, f"interrupt_{when}_nodes", None) for each in graphs for when in ("before", "after"))


class _Drain(RunControl):
    """Stops a run after its superstep if its worker exits, unless the next run would repeat an undeclared tool."""

    def __init__(self, served: Served) -> None:
        super().__init__()
        self._served = served
        self._worker_exits = asyncio.create_task(activity.wait_for_worker_shutdown())

    @property
    @override
    def drain_requested(self) -> bool:
        return self._worker_exits.done() and not self._served.undeclared

    def close(self) -> None:
        self._worker_exits.cancel()


class _Run:
    """One run of a graph for a turn: finds its checkpoint and input, runs it, and returns the messages it added."""

    def __init__(self, runner: GraphRunner, given: RunInput) -> None:
        turn = given.turn
        self._runner = runner
        self._given = given
        self._turn = turn
        self._saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
        self._activity_id = activity.info().activity_id
        self._thread = turn.session or self._saga.id
        self._tenant = turn.principal.tenant
        self._served = Served(f"t{turn.turn}")
        self._transaction = self._begin()
        self._ahead = WriteAhead(self._transaction, self._served, self._is_current)
        self._graph = copy(runner.graph)
        self._graph.store = runner.store_for(self._tenant)
        self._config: RunnableConfig = {"configurable": {"thread_id": self._thread}, "metadata": {TURN: given.name}}
        self._output = Output()

    async def run(self) -> RunOutput:
        given = self._given
        store = self._runner.checkpointer
        head = given.checkpoint
        if head is None:
            await asyncio.sleep(TAKEOVER_DELAY)
            head = await asyncio.to_thread(last_checkpoint, store, self._thread, given.name)
        self._served.continues = bool(head)
        saver = await self._open_thread(head)
        if not head:
            first = await self._first_input(has_thread=bool(saver.head))
        elif given.answers:
            # A graph's state does not show the questions of its error handlers.
            paused = await saver.aget_tuple(self._config)
            first = resumption(given.answers, pending_interrupts(paused) if paused else ())
        else:
            first = None
        output = await self._run_graph(first)
        if self._turn.session is None and output.waits is None and isinstance(store, SqlSaver):
            await asyncio.to_thread(store.retire, self._thread)
        thread = ThreadState(
            checkpoint=saver.head,
            digest=await self._cache_checkpoint(saver) if output.is_complete else "",
            values=shown_values(self._graph, self._output.values),
        )
        messages = added_messages(self._output.values, given.name)
        return output.model_copy(update={"messages": tuple(messages), "thread": thread})

    def _begin(self) -> Transaction:
        """The transaction of this run, which belongs to the turn's saga."""
        wrapping = self._runner.wrapping
        # An earlier release than this worker's may have begun the turn.
        policy = self._turn.graph.policy.renamed(namesakes.new_names())
        if wrapping.options.policy and not self._turn.graph.replaces_policy:
            policy = policy.extended(wrapping.options.policy)
        options = replace(wrapping.options, policy=policy, dry_run=self._turn.dry_run)
        if self._given.has_committed:
            # A check that has let the saga commit must not be repeated.
            options = replace(options, check=None)
        start = transaction_of(self._turn).model_copy(update={"client": self._given.client})
        transaction = wrapping.begin(options)
        transaction.remote = RemoteSaga(transaction.engine, self._saga.id, start)
        transaction.remote.started = True
        transaction.earlier = start.earlier
        transaction.served = self._served
        return transaction

    async def _open_thread(self, head: str) -> RunSaver:
        """Give the graph a checkpointer that begins at ``head``, or else where the last turn has ended."""
        start = self._turn.thread
        cache = self._runner.conversations.cache
        cached = None
        if cache is not None and start.digest and not head:
            cached = await cache.for_tenant(self._tenant).snapshot(self._thread, start.digest)
        saver = RunSaver(
            self._runner.checkpointer,
            self._thread,
            self._given.name,
            self._ahead,
            head=head or start.checkpoint,
            cached=cached,
        )
        if saver.head and cached is None and await saver.aget_tuple(self._config) is None:
            raise ApplicationError(EXPIRED, non_retryable=True)
        self._graph.checkpointer = saver
        return saver

    async def _cache_checkpoint(self, saver: RunSaver) -> str:
        """Put the turn's last checkpoint into the cache, and return its digest; an empty string if there is none."""
        cache = self._runner.conversations.cache
        if cache is None or self._turn.session is None:
            return ""
        snapshot = await asyncio.to_thread(saver.snapshot, tenant=self._tenant, version=self._turn.turn)
        if snapshot is None:
            return ""
        await cache.for_tenant(self._tenant).put_snapshot(snapshot)
        return snapshot.digest

    async def _state(self) -> StateSnapshot:
        return await self._graph.aget_state(self._config)

    async def _first_input(self, *, has_thread: bool) -> dict[str, Any]:
        """Build a turn's input: the messages that the thread lacks, then the user's."""
        turn = self._turn
        kept: list[AnyMessage] = []
        if has_thread and isinstance(self._graph.channels["messages"], LastValue):
            kept = (await self._state()).values.get("messages", [])
        *others, last = provider_messages([*await self._untold(), user_message(turn.text, turn.attachments)])
        said = [*others, last.model_copy(update={"id": self._given.name})]
        return {"messages": [*kept, *[await self._runner.files.inline(message, self._tenant) for message in said]]}

    async def _untold(self) -> Sequence[AnyMessage]:
        """The messages since the thread's checkpoint: those of turns that were rolled back, and notices."""
        count = self._turn.said - self._turn.thread.messages
        if self._turn.context is None or count <= 0:
            return ()
        context = await self._runner.conversations.read(self._turn.context, self._tenant)
        if context is None:
            raise ApplicationError(EXPIRED, non_retryable=True)
        return from_json(context.messages[-count:])

    async def _run_graph(self, first: object) -> RunOutput:
        """Run the graph and return how it ended. Raises if the run was abandoned, or its saga could not be reached."""
        given, transaction = self._given, self._transaction
        if given.has_committed and not self._served.continues:
            return RunOutput()
        may_be_at_breakpoint = self._served.continues and self._runner.has_breakpoints
        if may_be_at_breakpoint and not (given.has_waited or given.has_committed):
            return RunOutput(waits=waits_of([]))
        if given.client > 1:
            transaction.memo.load(await self._saga.query(GraphTurn.progress))
            transaction.memo.paused.clear()
            if given.checkpoint is None:
                # The lost run may have taken the paused tasks to their end, and has not told its saga.
                transaction.memo.unfinished.dismiss_waiting(self._served.name)
        error = await self._stream(first)
        state = transaction.state
        if self._served.is_lost or not (isinstance(state, Finished) and (state.paused or state.report)):
            # The saga has not heard of this error, as after an outage, and lets another run try.
            raise error or CountermandError("the graph stopped without ending its saga")
        if not state.paused:
            return RunOutput(is_complete=error is None, seen=transaction.reads.state())
        waits = Waits() if isinstance(error, GraphDrained) else waits_of(self._output.interrupts)
        # A graph that interrupts itself has chosen to repeat that node.
        await asyncio.to_thread(self._ahead.task_saved if waits.questions else self._ahead.may_write)
        return RunOutput(waits=waits, seen=transaction.reads.state())

    async def _stream(self, first: object) -> BaseException | None:
        """Run the graph on its own loop, where its code does not see the activity. Returns the error that ends it."""
        # The worker's interceptors may watch the run, as for traces.
        callbacks = cast("list[BaseCallbackHandler]", ensure_config().get("callbacks") or [])
        traced: dict[str, Any] = get_tracing_context()
        drain = _Drain(self._served)

        def begin(_options: TransactionOptions) -> Transaction:
            return self._transaction

        wrapping = replace(self._runner.wrapping, options=self._transaction.options, on_rollback="raise", begin=begin)
        # The overloads of ``astream`` don't know the argument ``_wrapping``.
        graph: Any = self._graph

        async def read() -> None:
            with tracing_context(**traced):
                chunks: AsyncIterator[Any] = graph.astream(
                    first,
                    self._config | {"callbacks": [self._ahead, *callbacks]},
                    stream_mode=["values", "updates", "messages"] if self._turn.session else ["values", "updates"],
                    subgraphs=True,
                    context=context_for(
                        self._graph, self._turn.principal, self._turn.model, confirmed=self._turn.confirmed
                    ),
                    control=drain,
                    _wrapping=wrapping,
                )
                async for namespace, mode, chunk in chunks:
                    if words := self._output.take(namespace, mode, chunk):
                        await self._show(words)

        try:
            task = await self._runner.loop.run(read(), self._runner.context, self._note_cancel)
        finally:
            drain.close()
        return asyncio.CancelledError() if task.cancelled() else task.exception()

    async def _show(self, words: str) -> None:
        if feed := self._runner.feed:
            turn_id = self._turn.relay.turn if self._turn.relay else self._saga.id
            appending = feed.for_tenant(self._tenant).append(
                self._thread, TEXT, {"saga": turn_id, "text": well_formed(words)}
            )
            # The connection to Redis belongs to the worker's loop.
            await asyncio.wrap_future(self._transaction.engine.submit(appending))

    async def _is_current(self) -> bool:
        pending = (await self._saga.describe()).raw_description.pending_activities
        return any(each.activity_id == self._activity_id for each in pending)

    def _note_cancel(self) -> None:
        """Mark the run as lost, unless its saga has cancelled it. A timeout or the exit of the worker loses it."""
        reason = activity.cancellation_details()
        if not (reason and reason.cancel_requested):
            self._served.is_lost = True
