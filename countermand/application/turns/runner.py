"""The activity of a ``GraphTurn``: one run of the graph, as the client of the turn's saga."""

import asyncio
import contextvars
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.checkpoint.memory import InMemorySaver
from temporalio import activity
from temporalio.client import WorkflowHandle

from countermand.agents.context.attachments import AttachmentReader, user_message
from countermand.agents.context.history import drop_oldest_turns
from countermand.agents.context.messages import provider_messages
from countermand.agents.context.reader import ContextReader
from countermand.agents.context.step_feed import TEXT
from countermand.agents.turn.graph_turn import RUN_GRAPH, GraphAnswer, GraphTurn, transaction_of
from countermand.agents.turn.request import TurnInput
from countermand.application.calls.ledger import Level
from countermand.application.calls.scope import CallScope
from countermand.application.calls.step import Task
from countermand.application.calls.transaction import Terms, Transaction
from countermand.application.engine.caller import AsyncCaller
from countermand.application.engine.remote import RemoteSaga
from countermand.application.turns.interrupts import resumption
from countermand.application.turns.state import ChatGraph, StateCodec
from countermand.cache.feed import Feed
from countermand.saga.execution.activities import heartbeats
from countermand.saga.model.ijson import well_formed
from countermand.tools.langchain.saga_tool import block_scope

if TYPE_CHECKING:
    from langgraph.types import Interrupt, StreamMode


@dataclass
class GraphRunner:
    """Runs one graph. The conversation is its session's, so any process that serves the graph can take a turn."""

    graph: ChatGraph
    codec: StateCodec
    begin: Callable[[Terms], Transaction]
    contexts: ContextReader
    feed: Feed
    files: AttachmentReader = field(default_factory=AttachmentReader)

    @activity.defn(name=RUN_GRAPH)
    async def run(self, turn: TurnInput) -> GraphAnswer:
        """Answer a turn, and end its saga or leave it open for the next."""
        saga, tenant = activity.client().get_workflow_handle(activity.info().workflow_id or ""), turn.principal.tenant
        transaction = self.begin(Terms(None, turn.team.policy, None, turn.team.keep_open, dry_run=turn.dry_run))
        transaction.remote = RemoteSaga(transaction.engine, saga.id, transaction_of(turn))
        transaction.remote.started = True
        async with heartbeats():
            if turn.relay and turn.relay.continues:
                transaction.ledger.load(await saga.query(GraphTurn.progress))
            earlier = await self.contexts.read(turn.context, tenant) if turn.context else []
            said = [*earlier, user_message(turn.text, turn.attachments)]
            written = [HumanMessage(message.text) for message in said if isinstance(message, HumanMessage)]
            transaction.reads.scan(written, of_user=True, tainted=transaction.remote.start.earlier.tainted)
            messages = [await self.files.inline(message, tenant) for message in provider_messages(said)]
            given = self.codec.input(messages, turn.graph_state)
            values, answer, failure = {**given}, GraphAnswer(), None
            try:
                # The graph's code must not take itself for an activity.
                await asyncio.create_task(self._stream(turn, saga, transaction, values), context=contextvars.Context())
                answer = self.codec.answer(given, values)
            except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it becomes the cause of the rollback
                failure = error
                with suppress(Exception):
                    answer = self.codec.answer(given, values)
            await AsyncCaller(transaction.engine.submit, partial(transaction.finish, failure)).wait()
            if turn.context is not None:
                await self.contexts.cache_next(turn.context, tenant, drop_oldest_turns([*said, *answer.messages]))
            return answer.model_copy(update={"seen": transaction.reads.state()})

    async def _stream(
        self, turn: TurnInput, saga: WorkflowHandle[Any, Any], transaction: Transaction, values: dict[str, Any]
    ) -> None:
        """Run the graph from ``values`` to its end, through its interrupts, and keep them up to date."""
        graph, given = self.graph.copy({"checkpointer": InMemorySaver()}), {**values}
        modes: list[StreamMode] = ["values", "updates", "messages"] if turn.session else ["values", "updates"]
        turn_id = turn.relay.turn if turn.relay else saga.id
        while True:
            # As a task that can't be interrupted, its calls wait for their approvals.
            block_scope.set(CallScope(transaction, block=Task((Level("turn", turn.turn, ""),))))
            interrupts: list[Interrupt] | None = None
            async for part in graph.astream(
                given,
                {"configurable": {"thread_id": turn.session or saga.id}},
                context=self.codec.context(turn.principal),
                stream_mode=modes,
                durability="exit",
            ):
                mode, chunk = cast("tuple[str, Any]", part)
                if mode == "values":
                    values.update(chunk)
                elif mode == "updates" and "__interrupt__" in chunk:
                    interrupts = [*(interrupts or ()), *chunk["__interrupt__"]]
                elif mode == "messages" and isinstance(chunk[0], AIMessage) and chunk[0].text:
                    feed = self.feed.for_tenant(turn.principal.tenant)
                    await feed.append(turn.session or "", TEXT, {"saga": turn_id, "text": well_formed(chunk[0].text)})
            if interrupts is None:
                return
            given = await resumption(saga, interrupts)
