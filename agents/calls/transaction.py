"""``Transaction``: one saga, as the process that drives it sees it.

A run of a wrapped graph, or a ``transaction()`` block, has one ``Transaction``. Graphs and blocks within it share that
object. Many runs only read, so nothing is sent to Temporal before it is needed::

    Transaction(...)     chooses the saga's id                        Temporal knows nothing yet
    prepare(book)        fixes the principal and the policy
    book("hotel")        the first effect (``step.py``)               the saga's workflow starts
    finish(...)          commits, rolls back or pauses (``closing.py``)

The *principal* is the user on whose behalf the saga acts. The coroutines run on the engine's loop.
"""

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import NoReturn, Protocol, TypeVar

from langgraph.config import get_stream_writer
from langgraph.runtime import get_runtime
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError

from countermand.agents.calls.approvals import SpokenQuestion
from countermand.agents.calls.caller import Caller, Work
from countermand.agents.calls.decisions import Decisions
from countermand.agents.calls.engine import Engine
from countermand.agents.calls.graph_tools import GraphTools
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.options import TransactionOptions
from countermand.agents.calls.reads import Reads
from countermand.agents.calls.recorder import Recorder
from countermand.agents.calls.remote import RemoteSaga
from countermand.agents.calls.repeats import FirstOutcome, Remains, claim
from countermand.saga.driven.messages import OpenTransaction, Pause, Wish
from countermand.saga.model.errors import (
    CountermandError,
    NoTransaction,
    SagaRolledBack,
    TemporalUnreachable,
    ToolDeclarationError,
)
from countermand.saga.model.ids import RUN
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import PendingStep, SagaReport, SagaState
from countermand.saga.model.toolset import has_lifespan, runs_on_worker
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal
from countermand.saga.pipeline.spans import traceparent_of, tracer
from countermand.saga.policy.limits import Carried, SessionState
from countermand.saga.requests import Request
from countermand.tools import name_index
from countermand.tools.adapters.saga_tool import Definition

T = TypeVar("T")
ErrorT = TypeVar("ErrorT", bound=Exception)

logger = logging.getLogger("countermand")

_FIRST_POLL = 0.2
_LONGEST_POLL = 1.0
"""Seconds between two queries of a saga whose progress a stream shows."""


@dataclass(frozen=True)
class Running:
    """The state of a transaction whose run or block continues.

    Attributes:
        failure: The error that keeps the saga from committing. It is stored here because a graph may swallow it.
    """

    failure: BaseException | None = None


@dataclass(frozen=True)
class Finished:
    """The state of a transaction whose run or block has ended.

    Attributes:
        failure: The error that has kept the saga from committing, if one has.
        report: The saga's report, whose state is ``open`` if the saga waits; None if the run had no step.
        notice: What was undone or kept, in words; empty if the saga has committed.
        has_only_flaw: Whether the run has returned, and the saga was ``kept`` because of a gap in the run's work.
        paused: Whether the saga waits to be resumed.
        open_until: Until when the saga waits for its thread's next message, if it does.
    """

    failure: BaseException | None
    report: SagaReport | None = None
    notice: str = ""
    has_only_flaw: bool = False
    paused: bool = False
    open_until: datetime | None = None

    def note_on(self, error: ErrorT) -> ErrorT:
        """Add a note of what was undone to an error, and return that error."""
        saga_id = self.report.id if self.report else None
        error.add_note(f"Saga {saga_id}: {self.notice}")
        return error


@dataclass
class Served:
    """A run of a served graph, which a worker makes for a turn. The turn's saga exists already, and outlives the run.

    Attributes:
        name: The name of the turn's runs in the positions of their calls.
        continues: Whether the run starts from a checkpoint of an earlier run of its turn.
        is_lost: Whether the saga has given this run up, or will. The run must then leave the saga to the next run.
        undeclared: By the path of their task, the undeclared tools that a later run would call again.
        waits_for_model: Whether another run follows if this one fails because its model is unavailable.
        model_outages: The transient errors of the run's model calls. The graph may have handled them.
        failed_by_outage: Whether one of these has ended the run, which leaves its saga to the next run.
        flush_checkpoints: Stores the checkpoints that the run has only buffered so far. This call blocks.
    """

    name: str
    continues: bool = False
    is_lost: bool = False
    undeclared: dict[str, str] = field(default_factory=dict[str, str])
    waits_for_model: bool = False
    model_outages: list[BaseException] = field(default_factory=list[BaseException])
    failed_by_outage: bool = False
    flush_checkpoints: Callable[[], None] = field(default=lambda: None)


Begin = Callable[[TransactionOptions], "Transaction"]
"""Begins a transaction of an application."""


class Reader(Protocol):
    """A LangGraph thread on which a transaction has run, and which learns how that transaction ends."""

    async def mark(self, caller: Caller) -> None:
        """Record in the thread that it has a saga, so that its later runs ask Temporal about that saga."""

    async def learn(self, finished: Finished, caller: Caller) -> None:
        """Bring the thread's messages up to date with the transaction's end."""


class Transaction:
    """The client's side of one saga. Its workflow starts with the first effect, or at once with an idempotency key.

    Attributes:
        state: ``Running``, and ``Finished`` once the run or block has ended.
        span: The span of the run or block in its trace.
        remote: The handle to the saga. A run that continues an earlier saga replaces it.
        memo: The calls that were made, so that a repeat of a call gets its result.
        graph_tools: The tools of the graph that is running.
        reads: What the run has read, as far as the policy needs to know.
        decisions: The model calls and local refusals that the next request reports to the saga.
        active_runs: The graph runs and nested blocks that have neither ended nor been interrupted.
        thread_id: The thread of the first run that has one.
        threads: The threads on which the transaction has run.
        earlier: What the thread has spent and read in its earlier sagas.
        remains: The effects that those sagas have failed to undo, and which must not be made again.
        carried: If the run was resumed after the pivot of another saga, that saga's calls and expenses.
        asked_in_words: With ``approvals="text"``, the approval for which each graph run waits, by the run's name.
        key: The request's idempotency key, if it has one.
        first: If that key was used before, the outcome of the first request. This transaction then makes no call.
        answer: What a later request with the same key will get.
        served: Set if a worker makes the run for a turn.
        recorder: Set if the run is recorded or replayed.
        shown_undos: The numbers of the steps whose undos a ``custom`` stream has shown; None without such a stream.
        model_calls: How many model calls ``TurnMiddleware`` has counted since the user's last message.
        save_reads: While a graph with a thread runs, the function that stores what the policy has learned from reads.
    """

    def __init__(
        self, engine: Engine, options: TransactionOptions, *, lease: timedelta, resume_within: timedelta
    ) -> None:
        self.engine = engine
        self.options = options
        self._lease = lease
        self._resume_within = resume_within

        self.state: Running | Finished = Running()
        self.span = tracer.start_span("run")
        self.remote = self.saga(f"{RUN}{uuid.uuid4().hex}")
        self.memo = CallMemo()
        self.graph_tools = GraphTools(engine.activities.registry)
        self.reads = Reads(self.graph_tools)
        self.decisions = Decisions(engine)
        self.active_runs: set[object] = set()

        self.thread_id = ""
        self.threads: dict[object, Reader] = {}
        self.earlier = SessionState()
        self.remains = Remains()
        self.carried = Carried()
        self.asked_in_words: dict[str, SpokenQuestion] = {}

        self.key: str | None = None
        self.first: FirstOutcome | None = None
        self.answer: JsonObject = {}

        self.served: Served | None = None
        self.recorder: Recorder | None = None
        self.shown_undos: set[int] | None = None
        self.model_calls = 0
        self.save_reads: Work[None] | None = None

        self._shown_recoveries: set[PendingStep] = set()
        # The tools that were prepared for a step.
        self._tools: dict[str, Definition] = {}
        # None until the ``principal`` option was applied. ``remote.start`` has a default principal even before that.
        self._principal: Principal | None = None
        engine.transactions.add(self)

    @property
    def is_finished(self) -> bool:
        """Whether the run or block has ended."""
        return isinstance(self.state, Finished)

    def fail(self, error: BaseException | None) -> None:
        """Keep the transaction from committing. Only the first error counts, and none after the run has ended."""
        if isinstance(self.state, Running) and self.state.failure is None:
            self.state = Running(error)

    def stop(self, error: Exception) -> NoReturn:
        """Raise an error that keeps the transaction from committing, even if the graph or the block handles it."""
        self.fail(error)
        raise error

    def show(self, event: JsonObject) -> None:
        """Write an event to the ``custom`` stream of the running graph, if ``progress`` was asked for."""
        if self.options.progress:
            with suppress(RuntimeError, KeyError):  # Plain code has no stream.
                get_stream_writer()(event)

    async def mark_threads(self, caller: Caller) -> None:
        """Record in the transaction's threads that they have a saga. Call this before any request that may start it.

        A run on a thread without that mark does not ask Temporal about earlier sagas, and so would miss this one.
        """
        for thread in [*self.threads.values()]:
            await thread.mark(caller)

    def next_deadline(self) -> datetime | None:
        """Return until when ``keep_open`` would hold the saga open if its run ended now; None if the saga would end."""
        keep_open = self.options.keep_open
        if keep_open is None or self.options.dry_run:
            return None
        if self.memo.decision != Wish():
            # An empty ``Wish`` is no decision. Here the agent has asked to commit or abort, or a check has failed.
            return None
        effects = self.memo.effects()
        if not effects:
            return None
        if any(effect.pivots for effect in effects):
            # Staying open has no use after the pivot: neither silence nor a later failure could undo the saga.
            return None
        return datetime.now(UTC) + keep_open

    def saga(self, saga_id: str) -> RemoteSaga:
        """A handle to a saga of the same application."""
        return RemoteSaga(self.engine, saga_id, OpenTransaction(lease=self._lease))

    async def claim(self, request: Request, caller: Caller) -> None:
        """Start the saga of a request with an idempotency key. If the key was used before, wait for that outcome.

        In the second case ``first`` is set, and the run gets the recorded results in place of making its calls.

        Raises:
            IdempotencyError: The key was used for another request.
            SagaRolledBack: The first request has left something in effect, or was revoked.
        """
        if self.options.dry_run:
            raise ValueError("a dry run must not use up an idempotency_key: pass only one of them")
        if self.options.keep_open:
            raise ValueError("a saga with keep_open takes several requests, so it can't have an idempotency_key")

        start = OpenTransaction(
            lease=self._lease,
            policy=self.options.policy or Policy(),
            principal=request.principal,
            thread=self.thread_id,
            rollback=self.options.rollback,
            traceparent=traceparent_of(self.span),
        )
        try:
            self.remote, self.first = await claim(self.engine, request, start, caller)
        except RPCError as error:
            message = f"request {request.key!r} was not run, as Temporal does not answer ({error})"
            raise TemporalUnreachable(message) from error

        self.key = request.key
        self._principal = request.principal
        # If the run was cancelled while we waited, nothing would end the saga. So we let its lease run out.
        is_first_request = self.first is None
        if is_first_request and not self.is_finished:
            await self.remote.hold()

    @property
    def fixed_options(self) -> Collection[str]:
        """The options that a nested graph or block can no longer supply."""
        # A saga gets its policy when it starts: with its first step, with the claim of an idempotency key, or with the
        # first model call that asks for a budget. Its principal is compared at each step.
        may_have_started = self._tools or self.key or self.options.budgets
        return ("policy",) if may_have_started else ()

    def check_open(self) -> None:
        """Raise an error if the saga takes no further steps, because it was rolled back or its run has failed."""
        ended = self.remote.ended
        failure = self.state.failure
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            raise SagaRolledBack(ended.report) from failure
        if isinstance(failure, Exception):
            raise failure

    def prepare(self, definition: Definition) -> None:
        """Check the set-up before a step, so that a mistake in it shows before the effect and not at the undo.

        This also fixes the saga's principal and policy. Raises ``CountermandError``.
        """
        tool = definition.tool
        policy = self.options.policy or Policy()
        if self.is_finished:
            # The call comes from background work that has outlived its run or block.
            raise NoTransaction(tool.name)
        self._check_namesake(definition)

        # A toolset's lifespan opens the connections that its tools use. Our workers enter it only for the toolsets
        # that the application was given.
        if has_lifespan(tool) and self.engine.tools.get(tool.name) is not tool:
            raise ToolDeclarationError(f"tool {tool.name!r} needs a lifespan: pass its toolset to Countermand(...)")
        if definition.declared.interrupts_first and (runs_on_worker(tool) or tool.outbox):
            raise ToolDeclarationError(
                f"tool {tool.name!r} runs on a worker, where it can't interrupt a graph: remove interrupts_first=, and "
                "ask in a node or with approval='always'"
            )

        # A saga that stays open must be found by the next message: through a thread, or a served graph's session.
        # If the saga has started before its first step, a thread has found it already. That does not follow with
        # budgets, where the first model call starts it.
        is_continued = self.remote.started and not self.options.budgets
        can_be_found_again = self.threads or self.served or is_continued
        stays_open = self.options.keep_open and not self.options.dry_run
        if stays_open and not can_be_found_again:
            raise CountermandError(
                "keep_open needs a graph with a checkpointer and a thread_id, to find the saga again"
            )

        # A rule with a misspelled name would leave its tool unguarded. ``name_index`` knows all tools of this process.
        if unknown := policy.ruled_tools - name_index.names():
            raise ToolDeclarationError(f"the policy has a rule for {min(unknown)!r}, which is not a declared tool")

        principal = self.apply_options()
        # The tool's undo or another of its callbacks has a ``principal`` parameter, and would get no real user.
        if definition.needs_principal and principal == ANONYMOUS:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: it asks for the principal: pass one to wrap() or transaction()"
            )
        self.engine.activities.registry.note_call(tool)

    def is_shared(self, tool_name: str) -> bool:
        """Whether every process of this release has a tool, unlike one that a node declares while it runs."""
        return self.graph_tools.is_own(tool_name) or self.engine.activities.registry.is_shared(tool_name)

    def _check_namesake(self, definition: Definition) -> None:
        """Raise ``ToolDeclarationError`` if the saga has used another tool of the same name, and could confuse the two.

        A saga finds an undo or a probe by its tool's name, so two tools may share a name only if they share those
        functions, as the file tools of two folders do. A queued call is itself found by name, and could run the wrong
        tool.
        """
        tool = definition.tool
        first = self._tools.setdefault(tool.name, definition)
        if first.tool is tool:
            return
        is_called_by_name = tool.outbox or first.tool.outbox
        if is_called_by_name or not definition.has_functions_of(first):
            raise ToolDeclarationError(f"two different tools of one saga are named {tool.name!r}: declare it once")

    def apply_options(self) -> Principal:
        """Fix the principal and policy with which the saga starts, and return the principal.

        Call this within a graph's task. The ``principal`` option may be a function of LangGraph's runtime, which is
        known only there.
        """
        source = self.options.principal
        if callable(source):
            return self.act_for(source(get_runtime()))
        # Without the option, a saga that was taken over keeps its principal, and a new one is anonymous.
        return self.act_for(source or self.remote.start.principal)

    def act_for(self, principal: Principal) -> Principal:
        """Set the input with which the saga will start; or, once it has started, check that it has this principal."""
        if self.memo.finishes:
            # This saga completes the run of one that has stopped after its pivot, and must have the same principal.
            # ``continue_for`` has put that principal into ``start``, so we compare before ``start`` is replaced.
            self.check_principal(principal)
        if not self.remote.started:
            self.remote.start = OpenTransaction(
                lease=self._lease,
                policy=self.options.policy or Policy(),
                principal=principal,
                thread=self.thread_id,
                earlier=self.earlier,
                carried=self.carried,
                rollback=self.options.rollback,
                dry_run=self.options.dry_run,
                traceparent=traceparent_of(self.span),
            )
        self.check_principal(principal)
        self._principal = principal
        return principal

    def continue_for(self, principal: Principal) -> None:
        """Adopt the principal of a saga that is taken over. The transaction fails if it was given another one."""
        self.remote.start = self.remote.start.model_copy(update={"principal": principal})
        if isinstance(self.options.principal, Principal):
            # Checked now, because the run may commit without another call, which would check it.
            with suppress(CountermandError):
                self.check_principal(self.options.principal)

    def check_principal(self, principal: Principal) -> None:
        """Fail the transaction, and raise ``CountermandError``, if the saga runs for someone else."""
        if principal == self.remote.start.principal:
            return
        problem = f"saga {self.remote.id} belongs to another principal than {principal}"
        if self.served is not None:
            problem += (
                ": a served graph acts for the conversation's user, so give its context a field user_id, and wrap "
                "the graph with principal=lambda run: Principal(user=run.context.user_id)"
            )
        self.stop(CountermandError(problem))

    @property
    def needs_saga(self) -> bool:
        """Whether the saga's workflow has to be started before a pause, although no call has reached it.

        The saga keeps the notes for the run that resumes this one. That run must learn of refused calls, of untrusted
        reads, and of the model calls that have chosen its next effect.
        """
        if self.remote.started or self.remote.ended:
            return False
        return not self.memo.is_empty or self.reads.read_untrusted or self.decisions.announce_step

    async def begin(self, find_principal: Callable[[], Awaitable[Principal]], caller: Caller) -> None:
        """Start the saga without a step. ``find_principal`` is used if no task has applied the options yet."""
        if self._principal is None:
            self.act_for(await find_principal())
        await self.mark_threads(caller)
        # Runs that resume the same checkpoint share one saga, so another run may have started it.
        with suppress(WorkflowAlreadyStartedError):
            await self.remote.begin()
        await self.remote.hold()

    async def save(self, *, pause: bool = False) -> None:
        """Send the memo to the saga, if there is one. With ``pause``, the saga then waits to be resumed."""
        if self.remote.started:
            await self._send_notes(self._resume_within if pause else None)

    async def pause_for_message(self) -> None:
        """Send the memo to the saga, which then waits for its thread's next message, for the time of ``keep_open``."""
        await self._send_notes(self.options.keep_open, for_message=True)

    async def _send_notes(self, deadline: timedelta | None, *, for_message: bool = False) -> None:
        """Send all that a resuming run has to know.

        With a ``deadline``, the saga pauses for that long. Without one, it stores the notes and stays ours.
        """
        async with self.decisions.sending() as decisions:
            with self.memo.sending() as notes:
                seen = self.reads.state()
                pause = Pause(notes=notes, deadline=deadline, seen=seen, for_message=for_message, decisions=decisions)
                await self.remote.pause(pause)

    async def showing_progress(self, request: Awaitable[T], caller: Caller, *, is_delayed: Callable[[], bool]) -> T:
        """Wait for a request to the saga, and meanwhile show its recoveries and undos in the run's stream.

        The reply comes only when these are over, so we poll the saga while it may be busy with them.
        """

        async def poll() -> None:
            pause = _FIRST_POLL
            while self.shown_undos is not None:
                await asyncio.sleep(pause)
                if not is_delayed():
                    continue
                with suppress(CountermandError):  # In an outage, the request itself raises.
                    report = await self.remote.status()
                    self._show_recoveries(report, caller)
                    self.show_undos(report, caller)
                    pause = _FIRST_POLL if report.state is SagaState.COMPENSATING else min(2 * pause, _LONGEST_POLL)

        polling = asyncio.create_task(poll())
        try:
            return await request
        finally:
            polling.cancel()

    def _show_recoveries(self, report: SagaReport, caller: Caller) -> None:
        """Send an event to the run's stream for each call that has begun to wait for a fault to pass."""
        for pending in report.pending:
            if pending.is_recovery and pending not in self._shown_recoveries:
                self._shown_recoveries.add(pending)
                caller.send({"countermand": "pending", "saga": report.id, "pending": pending.model_dump(mode="json")})

    def show_undos(self, report: SagaReport, caller: Caller) -> None:
        """Send an event to the run's stream for each finished undo that it has not shown yet, in the undos' order."""
        shown = self.shown_undos
        if shown is None:
            return
        for step in sorted(report.steps, key=lambda step: step.undo_no or 0):
            if step.was_undone and step.no not in shown:
                shown.add(step.no)
                caller.send({"countermand": "undo", "saga": report.id, "tool": step.tool, "step": step.no})
