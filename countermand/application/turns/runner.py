# pyright: reportMissingTypeStubs=false, reportUnknownMemberType=false
"""One run of a served graph, as the client of its turn's saga. A turn has a further run after each wait or loss."""

import asyncio
import contextvars
from collections.abc import Coroutine
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

from langchain_core.messages import AIMessage, AnyMessage
from langchain_core.runnables import RunnableConfig
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.errors import GraphDrained
from langgraph.runtime import RunControl
from langgraph.types import Interrupt
from temporalio import activity
from temporalio.exceptions import ApplicationError

from countermand.agents.context.attachments import AttachmentReader, user_message
from countermand.agents.context.history import drop_oldest_turns
from countermand.agents.context.messages import provider_messages
from countermand.agents.context.reader import ContextReader
from countermand.agents.context.step_feed import TEXT
from countermand.agents.turn.graph_turn import GraphTurn, RunInput, RunOutput, Waits, transaction_of
from countermand.agents.turn.request import ThreadState
from countermand.application.calls.transaction import Finished, Served
from countermand.application.engine.remote import RemoteSaga
from countermand.application.graphs.wrap import Wrapping
from countermand.application.turns.interrupts import resumption, waits_of
from countermand.application.turns.state import ChatGraph, added_messages, context_for, shown_values
from countermand.application.turns.thread import TURN, RunSaver, WriteAhead, last_checkpoint
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.ijson import well_formed


@dataclass
class GraphRunner:
    """What the runs of a graph share in one process. Any process that serves the graph can continue any turn.

    Attributes:
        store: Has the threads of the graph.
        control: Stops the runs after their current superstep, when the process is about to exit.
    """

    graph: ChatGraph
    wrapping: Wrapping
    store: "BaseCheckpointSaver[Any]"
    cache: ContextCache
    feed: Feed
    files: AttachmentReader = field(default_factory=AttachmentReader)
    control: RunControl = field(default_factory=RunControl)

    @cached_property
    def has_breakpoints(self) -> bool:
        """LangGraph takes any run that continues a thread for the permission to pass a breakpoint."""
        graphs = [self.graph, *(graph for _, graph in self.graph.get_subgraphs(recurse=True))]
        return any(getattr(graph, f"interrupt_{when}_nodes", None) for graph in graphs for when in ("before", "after"))

    async def run(self, given: RunInput) -> RunOutput:
        """Run the graph until it ends its turn, or has to wait. Call it in an activity."""
        return await _Run(self, given).run()


class _Run:
    def __init__(self, runner: GraphRunner, given: RunInput) -> None:
        self._runner, self._given, self._turn = runner, given, given.turn
        turn, terms = given.turn, runner.wrapping.terms
        self._saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
        self._thread, self._tenant = turn.session or self._saga.id, turn.principal.tenant
        # A check that has let the saga commit must not be repeated.
        check = None if given.has_committed else terms.check
        self._terms = replace(terms, policy=turn.team.policy, check=check, dry_run=turn.dry_run)
        self._transaction = transaction = runner.wrapping.begin(self._terms)
        start = transaction_of(turn).model_copy(update={"client": given.client})
        transaction.remote, transaction.earlier = RemoteSaga(transaction.engine, self._saga.id, start), start.earlier
        transaction.remote.started = True
        transaction.served = self._served = Served(f"t{turn.turn}")
        self._values: dict[str, Any] = {}

    async def run(self) -> RunOutput:
        runner, given, turn, transaction = self._runner, self._given, self._turn, self._transaction
        if given.client > 1:
            transaction.ledger.load(await self._saga.query(GraphTurn.progress))
            transaction.ledger.paused.clear()
        head = given.checkpoint
        if head is None:
            head = await asyncio.to_thread(last_checkpoint, runner.store, self._thread, given.name)
        if head and runner.has_breakpoints and not (given.has_waited or given.has_committed):
            return RunOutput(thread=ThreadState(checkpoint=head), waits=waits_of([]))
        self._served.continues, ahead = bool(head), WriteAhead(transaction, self._served)
        cache, start = runner.cache.for_tenant(self._tenant), turn.thread
        cached = await cache.snapshot(self._thread, start.digest) if start.digest and not head else None
        saver = RunSaver(runner.store, self._thread, head or start.checkpoint, cached, ahead)
        earlier = await ContextReader(cache).read(turn.context, self._tenant) if turn.context else []
        graph = copy(runner.graph)
        graph.checkpointer = saver
        config: RunnableConfig = {"configurable": {"thread_id": self._thread}, "metadata": {TURN: given.name}}
        if not head:
            first = await self._first_input(graph, config, earlier, is_cached=cached is not None)
        else:
            first = resumption(given.answers, (await graph.aget_state(config)).interrupts if given.answers else ())
        waits, is_complete = await self._to_its_end(self._stream(graph, first, config | {"callbacks": [ahead]}))
        if waits is not None:
            await asyncio.to_thread(ahead.task_saved)
        messages = added_messages(self._values, given.name)
        thread = ThreadState(checkpoint=saver.head, values=shown_values(graph, self._values))
        if turn.context is not None and is_complete:
            if snapshot := await asyncio.to_thread(saver.snapshot, tenant=self._tenant, version=turn.turn):
                await cache.put_snapshot(snapshot)
                thread = thread.model_copy(update={"digest": snapshot.digest})
            conversation = drop_oldest_turns([*earlier, user_message(turn.text, turn.attachments), *messages])
            await ContextReader(cache).cache_next(turn.context, self._tenant, conversation, thread.values)
        seen = transaction.reads.state()
        return RunOutput(messages=tuple(messages), thread=thread, is_complete=is_complete, waits=waits, seen=seen)

    async def _first_input(
        self, graph: ChatGraph, config: RunnableConfig, earlier: list[AnyMessage], *, is_cached: bool
    ) -> dict[str, Any]:
        """The user's message, after those that the thread lacks: turns that were rolled back, and notices."""
        turn, kept = self._turn, []
        replaces_messages = isinstance(graph.channels["messages"], LastValue)
        if turn.thread.checkpoint and (replaces_messages or not is_cached):
            state = await graph.aget_state(config)
            if state.created_at is None:
                why = "the conversation's state has expired, or was erased: start a new conversation"
                raise ApplicationError(why, non_retryable=True)
            kept = state.values.get("messages", []) if replaces_messages else []
        untold = earlier[max(len(earlier) - (turn.said - turn.thread.messages), 0) :]
        *others, last = provider_messages([*untold, user_message(turn.text, turn.attachments)])
        said = [*others, last.model_copy(update={"id": self._given.name})]
        return {"messages": [*kept, *[await self._runner.files.inline(message, self._tenant) for message in said]]}

    async def _to_its_end(self, streaming: Coroutine[None, None, list[Interrupt]]) -> tuple[Waits | None, bool]:
        """What the run waits for, and whether the graph has reached its end. Raises if the run was given up."""
        # The graph's code must not take itself for an activity.
        task = asyncio.create_task(streaming, context=contextvars.Context())
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                reason = activity.cancellation_details()
                self._served.is_lost = not (reason and reason.cancel_requested)
                task.cancel()
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        state = self._transaction.state
        if self._served.is_lost or not (isinstance(state, Finished) and (state.paused or state.report)):
            # The saga has not heard of this error, as after an outage, and lets another run try.
            raise error or CountermandError("the graph stopped without ending its saga")
        if state.paused:
            return (Waits() if isinstance(error, GraphDrained) else waits_of(task.result())), False
        return None, error is None

    async def _stream(self, graph: ChatGraph, first: object, config: RunnableConfig) -> list[Interrupt]:
        """Run the graph, and return its interrupts."""
        turn, interrupts = self._turn, list[Interrupt]()
        feed, turn_id = self._runner.feed.for_tenant(self._tenant), turn.relay.turn if turn.relay else self._saga.id
        wrapping = replace(self._runner.wrapping, terms=self._terms, on_rollback="raise")
        async for part in graph.astream(
            first,
            config,
            context=context_for(graph, turn.principal),
            stream_mode=["values", "updates", "messages"] if turn.session else ["values", "updates"],
            # A model's decision is saved before its calls are made, so that no later run has to ask the model again.
            durability="sync",
            control=self._runner.control,
            _wrapping=replace(wrapping, begin=lambda _: self._transaction),
        ):
            mode, chunk = cast("tuple[str, Any]", part)
            if mode == "values":
                self._values.update(chunk)
            elif mode == "updates":
                interrupts += chunk.get("__interrupt__", ())
            elif isinstance(chunk[0], AIMessage) and chunk[0].text:
                await feed.append(self._thread, TEXT, {"saga": turn_id, "text": well_formed(chunk[0].text)})
        return interrupts
