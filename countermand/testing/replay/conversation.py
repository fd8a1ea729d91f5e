"""Stands in for the people in a conversation: sends its messages to a graph, and answers the graph's questions.

An answer belongs to its question. Say a reviewer has approved ``pay(to="Ada")`` and rejected ``pay(to="Bob")``. The
replay decides the same, in whichever order the calls ask now. It leaves ``pay(to="Eve")`` open, which fails the test.
"""

import uuid
from collections.abc import Callable, Iterable
from contextvars import copy_context
from dataclasses import dataclass, replace
from itertools import product
from typing import Any, NoReturn, cast, override

from langchain_core.messages import convert_to_messages
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import BaseTool
from langgraph.channels import LastValue
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.store.base import Op, PutOp, Result
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command, StateSnapshot
from pydantic import JsonValue

from countermand.agents.chat.runtime_context import is_turn_context
from countermand.agents.chat.serving.interrupts import calls_at_breakpoint, waits_of
from countermand.agents.langgraph.approvals import ApprovalRequestRef
from countermand.agents.langgraph.calls.tool_runner import running_tool
from countermand.agents.langgraph.calls.waits import log_pending
from countermand.agents.langgraph.internals import AnyGraph
from countermand.agents.langgraph.options import TransactionOptions
from countermand.agents.langgraph.transaction.run_recorder import RecordedQuestion
from countermand.agents.langgraph.transaction.transaction import Transaction
from countermand.agents.langgraph.wrap import WrapArguments, unwrap, wrapping_of
from countermand.application.client import Countermand
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import NoTransaction
from countermand.saga.model.reports import ApprovalRequest, PendingStep
from countermand.saga.model.toolset import runs_on_worker
from countermand.saga.model.types import ANONYMOUS, JsonObject
from countermand.saga.policy.approvals import decide_approval
from countermand.testing.recorded_responses import CallNotRecorded
from countermand.testing.replay.bundle import BundledAnswer, BundledMessage, ReplayBundle
from countermand.testing.replay.bundling import find_question
from countermand.testing.replay.player import ToolResultPlayer
from countermand.tools.adapters.saga_tool import ToolInvocation, block_scope

_POLL_BACKOFF = Backoff(0.1, 1)

_LONGEST_WAIT = 60.0
"""Seconds to wait for a pending call. It may be waiting for a person, or for days."""


class _WatchedStore(InMemoryStore):
    """An empty store that notes which declared tools write to it. Their undos would use the application's own store."""

    def __init__(self) -> None:
        super().__init__()
        self.writers: set[str] = set()

    @override
    def batch(self, ops: Iterable[Op]) -> list[Result]:
        return super().batch(self._noted(ops))

    @override
    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return await super().abatch(self._noted(ops))

    def _noted(self, ops: Iterable[Op]) -> list[Op]:
        operations = list(ops)
        if (tool := running_tool.get()) and any(isinstance(each, PutOp) for each in operations):
            self.writers.add(tool.name)
        return operations


class UnattendedConversation:
    """Runs a wrapped graph on a new thread in memory.

    Args:
        player: Records the runs, and stubs their tools.
        context: The graph's runtime context, in place of the recorded one.
        is_live: Whether the conversation is scripted, or is being recorded again. Its questions are then not known
            beforehand: a new one gets the next unused answer, and any further call is approved.

    Attributes:
        transactions: The transactions that the runs have begun.
        stopped_before: The next nodes, if the latest message has ended at a breakpoint.
    """

    def __init__(
        self, graph: AnyGraph, bundle: ReplayBundle, player: ToolResultPlayer, context: object, *, is_live: bool
    ) -> None:
        self.transactions: list[Transaction] = []
        self.stopped_before: tuple[str, ...] = ()
        self._bundle = bundle
        self._player = player
        self._context = context
        self._is_live = is_live
        self._wrapping = cast("WrapArguments", wrapping_of(graph))
        self._application = cast("Countermand", self._wrapping.application)
        self._empty_store = _WatchedStore()
        # A recording must not touch the graph's own store, which may be production's.
        store = graph.store if is_live and graph.store is not None else self._empty_store
        # LangGraph's cache of nodes is off, since a node that is cached from an earlier run would not make its calls.
        self._graph: Any = graph.copy({"checkpointer": InMemorySaver(), "cache": None, "store": store})
        self._thread_id = uuid.uuid4().hex
        self._unused_approvals: list[BundledAnswer] = []
        # The decisions that were sent to the inbox, by the ids of their interrupts.
        self._decided: JsonObject = {}

    @property
    def store_writers(self) -> set[str]:
        """The declared tools that have written to the store which stands in for the graph's own."""
        return self._empty_store.writers

    async def send(self, message: BundledMessage) -> Exception | None:
        """Send a message, and run the graph until it waits for the next. Returns what its last run has raised."""
        graph_loop = self._application.graph_loop
        if graph_loop is None:
            return await self._send(message)
        # The graph was loaded on an event loop of its own, to which its connections belong.
        return (await graph_loop.run(self._send(message), copy_context())).result()

    async def _send(self, message: BundledMessage) -> Exception | None:
        self._player.inbox = self._decide_in_inbox
        self._unused_approvals = [*message.approvals]
        config: RunnableConfig = {"configurable": {"thread_id": self._thread_id, **message.configurable}}
        given = self._first_input(message, await self._graph.aget_state(config))
        if given is None:
            return CallNotRecorded("the graph has not asked the question that this message answers")

        continuations = message.continuations
        while True:
            self.stopped_before = ()
            try:
                await self._invoke(given, config, self._context or self._recorded_context(message))
            except Exception as error:  # noqa: BLE001 - the recorded run may have raised it too
                return error
            thread: StateSnapshot = await self._graph.aget_state(config)
            questions = self._questions_of(thread)
            if decisions := self._decisions_on(questions):
                given = _resume(decisions)
            elif thread.next and not questions and (await self._continues_unasked(thread) or continuations > 0):
                continuations -= 1
                given = None
            else:
                self.stopped_before = () if thread.interrupts else thread.next
                return None

    async def _continues_unasked(self, thread: StateSnapshot) -> bool:
        """Whether a live conversation continues after a pause that has no question. This waits for pending calls."""
        if not self._is_live:
            return False
        if thread.interrupts:
            # A call that is being recovered in the background is what a fault has left, and is judged as it is.
            pending = [step for step in waits_of(thread.interrupts).pending if not step.is_recovery]
            return bool(pending) and await self._await_change(pending[0])
        # A breakpoint before tool calls asks for their approval. Any other may be in a loop that waits for the user.
        return bool(calls_at_breakpoint(await self._graph.aget_state(thread.config, subgraphs=True)))

    async def _await_change(self, pending: PendingStep) -> bool:
        """Wait for a pending call, and return whether it has finished or changed in time."""
        saga = self.transactions[-1].saga_client
        for pause in _POLL_BACKOFF.seconds(total=_LONGEST_WAIT):
            if not await saga.still_awaits(pending, after=pause):
                return True
        log_pending(pending, saga.id)
        return False

    async def _invoke(self, given: object, config: RunnableConfig, context: object) -> None:
        options = self._wrapping.options
        if self._bundle.principal != ANONYMOUS:
            options = replace(options, principal=self._bundle.principal)
        wrapping = replace(self._wrapping, options=options, begin=self._begin)
        await self._graph.ainvoke(given, config, context=context, _wrapping=wrapping)

    def _begin(self, options: TransactionOptions) -> Transaction:
        """Begin a run's transaction as the graph's own wrapping would, but with the player as its recorder."""
        transaction = self._wrapping.begin(options)
        transaction.record_with(self._player)
        self.transactions.append(transaction)
        return transaction

    def _recorded_context(self, message: BundledMessage) -> object:
        if isinstance(message.context, dict) and is_turn_context(self._graph.context_schema) and not self._is_live:
            # Every model is stubbed, so the recorded one needs neither its package nor its script.
            return message.context | {"model": ""}
        return message.context

    def _first_input(self, message: BundledMessage, thread: StateSnapshot) -> object:
        """The message's answers if the thread waits for them, or else its input. Both get this run's ids."""
        current = self._player.replacements.apply
        unused = [*message.answers]
        resume: JsonObject = {}
        for interrupt_id, question in self._questions_of(thread).items():
            if not question.is_approval and (answer := self._take_answer(question, unused)):
                resume[interrupt_id] = current(answer.answer)
        if resume:
            only_answer = resume.get(thread.interrupts[0].id) if len(thread.interrupts) == 1 else None
            # Without its id if possible, since a subgraph with ``checkpointer=False`` asks under a new id each time.
            return _resume(resume if only_answer in (None, {}) else only_answer, current(message.update))

        given: Any = current(message.input)
        if given and self._bundle.served and isinstance(self._graph.channels.get("messages"), LastValue):
            # Without a reducer, the input replaces the thread's messages, so a worker repeats them.
            return {**given, "messages": [*thread.values.get("messages", ()), *convert_to_messages(given["messages"])]}
        return given

    def _take_answer(self, question: RecordedQuestion, unused: list[BundledAnswer]) -> BundledAnswer | None:
        """Use up the answer to this very question; or else the next one that may stand in for it."""
        replacements = self._player.replacements
        tests: list[Callable[[JsonValue, JsonValue], bool]] = [replacements.is_same]
        if self._is_live:
            tests.append(lambda _recorded, _current: True)
        elif not question.is_approval:
            # A node's own text may have a timestamp or an id that no tool has returned.
            tests.append(replacements.matches)
        for fits, answer in product(tests, unused):
            if fits(answer.question, question.value):
                unused.remove(answer)
                return answer
        return None

    def _questions_of(self, thread: StateSnapshot) -> dict[str, RecordedQuestion]:
        runs = self._player.all_runs
        return {each.id: question for each in thread.interrupts if (question := find_question(each.id, runs))}

    def _decisions_on(self, questions: dict[str, RecordedQuestion]) -> JsonObject:
        decisions: JsonObject = {}
        for interrupt_id, question in questions.items():
            if question.is_approval and (decision := self._decided.pop(interrupt_id, None) or self._decide(question)):
                decisions[interrupt_id] = decision
        return decisions

    def _decide(self, question: RecordedQuestion) -> JsonValue:
        """Use up the next recorded decision on the calls of an approval; None if there is none."""
        if recorded := self._take_answer(question, self._unused_approvals):
            return self._player.replacements.apply(recorded.answer)
        if not self._is_live:
            return None
        return {"decisions": [{"type": "approve"} for _ in cast("list[JsonValue]", question.value)]}

    async def _decide_in_inbox(self, approval: ApprovalRequest) -> None:
        """Decide an approval as an operator, if the user's answer does not count or is not asked for."""
        if approval.requester is None and self._wrapping.options.approvals != "inbox":
            return
        interrupt_id = ApprovalRequestRef.about(approval).interrupt_id
        answer = self._decide(self._player.recorded.questions[interrupt_id])
        self._decided[interrupt_id] = answer
        # A call without a decision is refused, since its run would otherwise wait for a day.
        match answer:
            case {"decisions": [{"type": "approve"}]}:
                is_granted = True
            case _:
                is_granted = False
        client = await self.transactions[-1].engine.client()
        await decide_approval(client, approval.id, granted=is_granted, by="countermand-test")


def _resume(values: JsonValue, update: JsonValue = None) -> Command[Any]:
    return Command(resume=values, update=update)


class PlainConversation(UnattendedConversation):
    """Runs the graph without Countermand. Its declared tools get no keys and no undos, so they must be recorded."""

    @override
    async def _invoke(self, given: object, config: RunnableConfig, context: object) -> None:
        graph: Any = unwrap(self._graph)
        player = self._player
        player.begin(graph, given, config, context)
        token = block_scope.set(_PlainScope(player))
        try:
            output = await graph.ainvoke(given, config | {"callbacks": [player]}, context=context)
        except Exception as error:
            player.end(None, (), error)
            raise
        finally:
            block_scope.reset(token)
        thread: StateSnapshot = await graph.aget_state(config)
        player.end(None if thread.next else output, thread.interrupts, None)


@dataclass(frozen=True)
class _PlainScope:
    """A ``TransactionScope`` without a saga, which hands each call straight to the player."""

    player: ToolResultPlayer
    outer = ()

    def call(self, invocation: ToolInvocation) -> object:
        if runs_on_worker(invocation.tool.declaration):
            raise NoTransaction(invocation.tool.name)
        with self.player.attempt(invocation, None) as returned:
            return returned[0]

    async def acall(self, invocation: ToolInvocation) -> object:
        return self.call(invocation)

    def composite_call(self, tool: BaseTool, *_call: object) -> NoReturn:
        raise NoTransaction(tool.name)

    def record_unparsed(self, *_call: object, **_details: object) -> None:
        """Do nothing: LangChain answers an invalid call by itself."""

    record_invalid = record_unparsed
