"""Runs a served graph as the client of its turn's saga. A turn starts a new run after each wait or lost worker."""

import asyncio
import contextvars
import json
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, cast

from langchain_core.callbacks import BaseCallbackHandler
from langchain_core.messages import AIMessage, AnyMessage, SystemMessage
from langchain_core.runnables import RunnableConfig, ensure_config
from langgraph.channels import LastValue
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.errors import GraphDrained
from langgraph.runtime import RunControl
from langgraph.types import Command, Interrupt
from pydantic import JsonValue
from pydantic_core import to_jsonable_python
from temporalio import activity
from temporalio.exceptions import ApplicationError
from typing_extensions import override

from countermand.agents.calls.remote import RemoteSaga
from countermand.agents.calls.transaction import Finished, Served, Transaction, TransactionOptions
from countermand.agents.context.attachments import AttachmentReader, user_message
from countermand.agents.context.messages import Compaction, drop_oldest_turns, provider_messages
from countermand.agents.context.session_cache import TEXT, ContextReader
from countermand.agents.graphs.wrap import Wrapping
from countermand.agents.serving.state import ChatGraph, added_messages, compaction_of, context_for, shown_values
from countermand.agents.serving.thread import TAKEOVER_DELAY, TURN, RunSaver, WriteAhead, last_checkpoint
from countermand.agents.turn.messages import ThreadState
from countermand.agents.turn.workflow import INTERRUPT, GraphTurn, Question, RunInput, RunOutput, Waits, transaction_of
from countermand.cache.checkpoints import SqlSaver
from countermand.cache.context import ContextCache
from countermand.cache.feed import Feed
from countermand.saga.audit.entries import digest
from countermand.saga.driven.messages import DescribedTool, describe
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import PendingStep
from countermand.saga.model.types import JsonObject
from countermand.saga.model.values import well_formed
from countermand.tools.langchain import namesakes


@dataclass(frozen=True)
class Threads:
    """Where the runs of a process find their conversations: the checkpoints in ``store``, with ``cache`` in front."""

    store: "BaseCheckpointSaver[Any]"
    cache: ContextCache | None
    feed: Feed | None
    files: AttachmentReader = field(default_factory=AttachmentReader)


class Run(ABC):
    """One run of a graph for a turn: finds its checkpoint and input, runs it, and returns the messages it added."""

    rebuilds_thread = False
    """Whether the graph has no state but its messages, so that the session's copy can replace a missing thread."""

    def __init__(self, graph: ChatGraph, threads: Threads, given: RunInput, transaction: Transaction) -> None:
        self._graph, self._threads, self._given, self._turn = graph, threads, given, given.turn
        self._saga = activity.client().get_workflow_handle(activity.info().workflow_id or "")
        self._thread, self._tenant = given.turn.session or self._saga.id, given.turn.principal.tenant
        self._cache = threads.cache and threads.cache.for_tenant(self._tenant)
        start = transaction_of(given.turn).model_copy(update={"client": given.client})
        transaction.remote, transaction.earlier = RemoteSaga(transaction.engine, self._saga.id, start), start.earlier
        transaction.remote.started = True
        transaction.served = self._served = Served(f"t{given.turn.turn}")
        self._transaction, self._ahead = transaction, WriteAhead(transaction, self._served, self._is_current)
        self._activity_id = activity.info().activity_id
        self._values: dict[str, Any] = {}
        # The worker's interceptors may watch the run, as for traces.
        self._callbacks = cast("list[BaseCallbackHandler]", ensure_config().get("callbacks") or [])

    async def run(self) -> RunOutput:
        """Run the graph until it ends its turn, or has to wait. Call it in an activity."""
        given, start, head = self._given, self._turn.thread, self._given.checkpoint
        if head is None:
            await asyncio.sleep(TAKEOVER_DELAY)
            head = await asyncio.to_thread(last_checkpoint, self._threads.store, self._thread, given.name)
        self._served.continues = bool(head)
        starts_turn = start.digest and not head
        cached = await self._cache.snapshot(self._thread, start.digest) if self._cache and starts_turn else None
        graph = copy(self._graph)
        saver = RunSaver(
            self._threads.store, self._thread, given.name, self._ahead, head=head or start.checkpoint, cached=cached
        )
        graph.checkpointer, context = saver, self._turn.context
        earlier = await ContextReader(self._cache).read(context, self._tenant) if context else []
        config: RunnableConfig = {"configurable": {"thread_id": self._thread}, "metadata": {TURN: given.name}}
        if saver.head and cached is None and await saver.aget_tuple(config) is None:
            if not self.rebuilds_thread:
                why = "the conversation's state has expired, or was erased: start a new conversation"
                raise ApplicationError(why, non_retryable=True)
            saver.head = head = ""
        if head:
            first = resumption(given.answers, (await graph.aget_state(config)).interrupts if given.answers else ())
        else:
            first = await self._first_input(graph, config, earlier, has_thread=bool(saver.head))
        output = await self._run_graph(graph, first, config, earlier)
        if self._turn.session is None and output.waits is None and isinstance(store := self._threads.store, SqlSaver):
            await asyncio.to_thread(store.retire, self._thread)
        return await self._with_conversation(output, saver, earlier)

    @abstractmethod
    async def _run_graph(
        self, graph: ChatGraph, first: object, config: RunnableConfig, earlier: Sequence[AnyMessage]
    ) -> RunOutput:
        """Run the graph and return how it ended. Raises if the run was abandoned, or its saga could not be reached."""

    async def _first_input(
        self, graph: ChatGraph, config: RunnableConfig, earlier: Sequence[AnyMessage], *, has_thread: bool
    ) -> dict[str, Any]:
        """Build a turn's input: the messages that the thread lacks (rolled-back turns, notices), then the user's."""
        turn, kept = self._turn, []
        if has_thread and isinstance(graph.channels["messages"], LastValue):
            kept = (await graph.aget_state(config)).values.get("messages", [])
        told = max(len(earlier) - (turn.said - turn.thread.messages), 0) if has_thread else 0
        untold = [message for message in earlier[told:] if not isinstance(message, SystemMessage)]
        *others, last = provider_messages([*untold, user_message(turn.text, turn.attachments)])
        said = [*others, last.model_copy(update={"id": self._given.name})]
        return {"messages": [*kept, *[await self._threads.files.inline(message, self._tenant) for message in said]]}

    async def _with_conversation(self, output: RunOutput, saver: RunSaver, earlier: Sequence[AnyMessage]) -> RunOutput:
        turn, messages, compaction = self._turn, added_messages(self._values, self._given.name), Compaction()
        thread = ThreadState(checkpoint=saver.head, values=shown_values(self._graph, self._values))
        if turn.context is not None and output.is_complete:
            instructions = [message for message in earlier if isinstance(message, SystemMessage)]
            compaction = compaction_of(self._values, earlier[len(instructions) :])
            if self._cache is not None:
                if snapshot := await asyncio.to_thread(saver.snapshot, tenant=self._tenant, version=turn.turn):
                    await self._cache.put_snapshot(snapshot)
                    thread = thread.model_copy(update={"digest": snapshot.digest})
                said = [*compaction.of(earlier[len(instructions) :]), user_message(turn.text, turn.attachments)]
                conversation = [*instructions, *drop_oldest_turns([*said, *messages])]
                await ContextReader(self._cache).cache_next(turn.context, self._tenant, conversation, thread.values)
        return output.model_copy(update={"messages": tuple(messages), "thread": thread, "compaction": compaction})

    async def _stream(
        self,
        graph: ChatGraph,
        first: object,
        config: RunnableConfig,
        *modes: str,
        **options: Any,  # noqa: ANN401 - those of astream
    ) -> list[Interrupt]:
        """Run the graph, and return its interrupts."""
        interrupts: list[Interrupt] = []
        all_modes: Any = ["values", "updates", *modes]
        async for part in graph.astream(first, config, stream_mode=all_modes, **options):
            mode, chunk = cast("tuple[str, Any]", part)
            if mode == "values":
                self._values.update(chunk)
            elif mode == "updates":
                interrupts += chunk.get("__interrupt__", ())
            elif isinstance(chunk[0], AIMessage) and chunk[0].text and "lc_source" not in chunk[1]:
                await self._show(chunk[0].text)
        return interrupts

    async def _show(self, words: str) -> None:
        if feed := self._threads.feed:
            turn_id = self._turn.relay.turn if self._turn.relay else self._saga.id
            await feed.for_tenant(self._tenant).append(
                self._thread, TEXT, {"saga": turn_id, "text": well_formed(words)}
            )

    async def _is_current(self) -> bool:
        pending = (await self._saga.describe()).raw_description.pending_activities
        return any(each.activity_id == self._activity_id for each in pending)

    def _is_given_up(self) -> bool:
        """Mark the run as lost, unless the saga requested its cancellation, and return whether it is lost.

        The other causes of a cancellation are a timeout and the worker's exit.
        """
        reason = activity.cancellation_details()
        self._served.is_lost |= not (reason and reason.cancel_requested)
        return self._served.is_lost


@dataclass
class GraphRunner:
    """Runs a wrapped graph. Any process that serves the graph can continue any of its turns.

    Attributes:
        is_draining: Set when the process is about to exit.
    """

    graph: ChatGraph
    wrapping: Wrapping
    threads: Threads
    is_draining: bool = False

    @cached_property
    def has_breakpoints(self) -> bool:
        """Whether the graph or a subgraph has a breakpoint, which any run that continues the thread would pass."""
        root: Any = self.graph
        graphs: list[Any] = [root, *dict(root.get_subgraphs(recurse=True)).values()]
        return any(getattr(graph, f"interrupt_{when}_nodes", None) for graph in graphs for when in ("before", "after"))

    async def run(self, given: RunInput) -> RunOutput:
        """Run a served graph for a turn, until it ends or has to wait."""
        return await _WrappedRun(self, given).run()


class _Drain(RunControl):
    """Stops a run after its current superstep, unless the next run would then repeat an undeclared tool."""

    def __init__(self, runner: GraphRunner, served: Served) -> None:
        super().__init__()
        self._runner, self._served = runner, served

    @property
    @override
    def drain_requested(self) -> bool:
        return self._runner.is_draining and not self._served.undeclared


class _WrappedRun(Run):
    def __init__(self, runner: GraphRunner, given: RunInput) -> None:
        turn, options = given.turn, runner.wrapping.options
        # A check that has let the saga commit must not be repeated.
        check = None if given.has_committed else options.check
        options = replace(options, policy=turn.team.policy, check=check, dry_run=turn.dry_run)
        super().__init__(runner.graph, runner.threads, given, runner.wrapping.begin(options))
        self._runner = runner
        self._wrapping = replace(runner.wrapping, options=options, on_rollback="raise", begin=self._begin)

    def _begin(self, _options: TransactionOptions) -> Transaction:
        return self._transaction

    @override
    async def _run_graph(
        self, graph: ChatGraph, first: object, config: RunnableConfig, earlier: Sequence[AnyMessage]
    ) -> RunOutput:
        given, transaction = self._given, self._transaction
        if given.has_committed and not self._served.continues:
            return RunOutput()
        if self._served.continues and self._runner.has_breakpoints and not (given.has_waited or given.has_committed):
            return RunOutput(waits=waits_of([]))
        if given.client > 1:
            transaction.memo.load(await self._saga.query(GraphTurn.progress))
            transaction.memo.paused.clear()
        streaming = self._stream(
            graph,
            first,
            config | {"callbacks": [self._ahead, *self._callbacks]},
            *(["messages"] if self._turn.session else []),
            context=context_for(graph, self._turn.principal),
            control=_Drain(self._runner, self._served),
            _wrapping=self._wrapping,
        )
        # An empty context hides the Temporal activity from the graph's code.
        task = asyncio.create_task(streaming, context=contextvars.Context())
        while not task.done():
            try:
                await asyncio.wait([task])
            except asyncio.CancelledError:
                self._is_given_up()
                task.cancel()
        error, state = asyncio.CancelledError() if task.cancelled() else task.exception(), transaction.state
        if self._served.is_lost or not (isinstance(state, Finished) and (state.paused or state.report)):
            # The saga has not heard of this error, as after an outage, and lets another run try.
            raise error or CountermandError("the graph stopped without ending its saga")
        if not state.paused:
            return RunOutput(is_complete=error is None, seen=transaction.reads.state())
        waits = Waits() if isinstance(error, GraphDrained) else waits_of(task.result())
        # A graph that interrupts itself has chosen to repeat that node.
        await asyncio.to_thread(self._ahead.task_saved if waits.questions else self._ahead.may_write)
        return RunOutput(waits=waits, seen=transaction.reads.state())


# What an interrupted run waits for: calls of its saga, or people's answers to the graph's own interrupts.


def waits_of(interrupts: Sequence[Interrupt]) -> Waits:
    """Sort a run's interrupts into approvals, pending steps and questions. No interrupts means a breakpoint."""
    approvals: list[str] = []
    pending: list[PendingStep] = []
    questions = {} if interrupts else {"breakpoint": _question("The graph has reached a breakpoint. Continue?")}
    for interrupt in interrupts:
        match value := to_jsonable_python(interrupt.value, fallback=str):
            case {"countermand_approval": str(approval)}:
                approvals.append(approval)
            case {"pending": {"key": str(), "step_no": int()}}:
                pending.append(PendingStep.model_validate(value["pending"]))
            case {"action_requests": _, "review_configs": _}:
                actions = value["action_requests"]
                questions[_key(interrupt)] = tuple(_about(action["name"], action["args"]) for action in actions)
            case _:
                questions[_key(interrupt)] = _question(value)
    return Waits(approvals=tuple(approvals), pending=tuple(pending), questions=questions)


def resumption(answers: Mapping[str, JsonValue], interrupts: Sequence[Interrupt]) -> Command[Any] | None:
    """Return the command that resumes the interrupts which have answers, or None if none has.

    Answers match by interrupt id and value, since a lost run may have used one and then asked something else.
    """
    resume = {interrupt.id: answers[key] for interrupt in interrupts if (key := _key(interrupt)) in answers}
    return Command(resume=resume) if resume else None


def _key(interrupt: Interrupt) -> str:
    return digest([interrupt.id, json.dumps(to_jsonable_python(interrupt.value, fallback=str), sort_keys=True)])


def _question(value: JsonValue) -> tuple[Question, ...]:
    return (_about(INTERRUPT, {"question": value}),)


def _about(name: str, args: JsonObject) -> Question:
    declared = namesakes.variants(name)
    unknown = DescribedTool(options={"name": name, "effect": "compensable"}, functions=("undo",), undo="unknown")
    tool = describe(declared[0]) if len(declared) == 1 else unknown
    return Question(tool=tool, args=args)
