"""``Transaction``: one saga, as the process that drives it sees it.

A run of a wrapped graph, or a ``transaction()`` block, has one ``Transaction``. Graphs and blocks within it share that
object. Many runs only read, so nothing is sent to Temporal before it is needed::

    Transaction(...)     chooses the saga's id                        Temporal knows nothing yet
    prepare(book)        fixes the principal and the policy
    book("hotel")        the first effect (``calls/step_call.py``)    the saga's workflow starts
    finish(...)          commits, rolls back or pauses (``commit.py``)

The coroutines run on the engine's loop.
"""

import asyncio
import concurrent.futures
import logging
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import NoReturn, Protocol

from langgraph.config import get_stream_writer
from langgraph.runtime import get_runtime
from temporalio.exceptions import WorkflowAlreadyStartedError

from countermand.agents.langgraph.approvals import CustomerReplies, TextApprovalPrompt
from countermand.agents.langgraph.graph_tools import GraphTools
from countermand.agents.langgraph.options import CHOSEN_ROLLBACK, TransactionOptions, nest
from countermand.agents.langgraph.table.attempts import ToolAttemptResult
from countermand.agents.langgraph.table.pivot_queue import PivotQueue
from countermand.agents.langgraph.table.run_state import RunState
from countermand.agents.langgraph.transaction.audit_buffer import AuditDecisionBuffer
from countermand.agents.langgraph.transaction.earlier_sagas import EarlierSagas
from countermand.agents.langgraph.transaction.engine import TransactionEngine
from countermand.agents.langgraph.transaction.keyed_requests import KeyedRequest, Obstacle, start_or_await
from countermand.agents.langgraph.transaction.progress import SagaProgress
from countermand.agents.langgraph.transaction.read_tracker import ReadTracker
from countermand.agents.langgraph.transaction.run_recorder import RunRecorder
from countermand.agents.langgraph.transaction.stored_checkpoints import StoredCheckpoints
from countermand.saga.client.caller_threads import CallerThreads
from countermand.saga.client.loop_bridge import WaitingCaller, is_on_loop
from countermand.saga.client.saga_client import SagaClient
from countermand.saga.history.temporal_queries import unreachable_means
from countermand.saga.idempotency.requests import IdempotentRequest
from countermand.saga.model.errors import (
    CountermandError,
    NoTransaction,
    SagaRolledBack,
    ToolDeclarationError,
    ToolRefused,
)
from countermand.saga.model.ids import RUN
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.tool_spec import check_results_are_judged
from countermand.saga.model.toolset import has_lifespan, runs_on_worker
from countermand.saga.model.types import JsonObject, Principal, SagaOptions
from countermand.saga.pipeline.http_and_network_errors import causes
from countermand.saga.pipeline.spans import traceparent_of, tracer
from countermand.saga.workflows.messages import ApplicationSagaInput, PauseRequest, ResumeState
from countermand.tools import name_index
from countermand.tools.adapters.saga_tool import SagaToolDefinition

logger = logging.getLogger("countermand")

_SAVE_SECONDS = 2
"""How long an undeclared tool waits until its saga knows of it."""


@dataclass(frozen=True)
class TransactionRunning:
    """The state of a transaction whose run or block continues.

    Attributes:
        failure: The error that keeps the saga from committing. It is stored here because a graph may swallow it.
    """

    failure: BaseException | None = None


@dataclass(frozen=True)
class TransactionFinished:
    """The state of a transaction whose run or block has ended.

    Attributes:
        failure: The error that has kept the saga from committing, if one has.
        report: The saga's report, whose state is ``open`` if the saga waits; None if the run had no step.
        notice: What was undone or kept, in words for a customer; empty if the saga has committed.
        details: The same for a developer.
        is_only_incomplete: Whether the run has returned, and the saga was ``kept`` because the run's work is
            incomplete.
        paused: Whether the saga waits to be resumed.
        open_until: Until when the saga waits for its thread's next message, if it does.
    """

    failure: BaseException | None
    report: SagaReport | None = None
    notice: str = ""
    details: str = ""
    is_only_incomplete: bool = False
    paused: bool = False
    open_until: datetime | None = None

    def note_on[ErrorT: Exception](self, error: ErrorT) -> ErrorT:
        """Add a note of what was undone to an error, and return that error."""
        saga_id = self.report.id if self.report else None
        error.add_note(f"Saga {saga_id}: {self.details}")
        return error


@dataclass
class ServedRunState:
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

    def abandon(self) -> None:
        """Leave the saga to the next run."""
        self.is_lost = True


TransactionFactory = Callable[[TransactionOptions], "Transaction"]
"""Begins a transaction of an application."""


class TransactionObserver(Protocol):
    """A LangGraph thread on which a transaction has run, and which learns how that transaction ends."""

    async def mark(self, caller: WaitingCaller) -> None:
        """Record in the thread that it has a saga, so that its later runs ask Temporal about that saga."""

    async def learn(self, finished: TransactionFinished, caller: WaitingCaller) -> None:
        """Bring the thread's messages up to date with the transaction's end."""


class TransactionThreads:
    """The LangGraph threads on which a transaction has run. A block may run graphs on several.

    Attributes:
        first_id: The id of the first, by which the saga can be chosen for a revocation; empty without one.
        observers: One for each thread that has a checkpointer.
        limit_checks: Under a session limit, each of those threads has a check for a call that nothing would undo.
    """

    def __init__(self) -> None:
        self.first_id = ""
        self.observers: dict[object, TransactionObserver] = {}
        self.limit_checks: dict[object, Callable[[WaitingCaller], Awaitable[None]]] = {}

    def run_begins_on(self, thread_id: str) -> None:
        """Record the thread of a run, unless an earlier run has had one."""
        self.first_id = self.first_id or thread_id

    async def mark(self, caller: WaitingCaller) -> None:
        """Record in each thread that it has a saga. Call this before any request that may start that saga.

        A run on a thread without that marker does not ask Temporal about earlier sagas, and so would miss this one.
        """
        for observer in [*self.observers.values()]:
            await observer.mark(caller)


class Transaction:
    """The client's side of one saga. Its workflow starts on demand, usually with the first effect.

    Other modules read its attributes, and change them only through methods.

    Attributes:
        state: ``TransactionRunning``, and ``TransactionFinished`` once the run or block has ended.
        span: The span of the run or block in its trace.
        saga_client: The saga's client. A run that continues an earlier saga replaces it.
        served: Set if a worker makes the run for a turn.
        recorder: Set if the run is recorded or replayed.
        run_state: What the saga stores for a run that resumes this one.
        calls: Its table of calls.
        pivots: Its irreversible calls that wait for the correction of a refused one.
        refused_attempts: What the tools of refused calls have raised or returned, by the identities of those calls.
        faults: The errors that pass through the graph, but are not its own: what tools have raised that is no
            refusal, and the refusals that this process has raised in a tool's place.
        task_results: What its ``@task``s have returned, with their names, by which a cache recognizes them.
        graph_tools: The tools of the graph that is running.
        reads: What the run has read, as far as the policy needs to know.
        decisions: The model calls and local refusals that the next request reports to the saga.
        progress: Shows recoveries and undos in the run's stream.
        threads: The LangGraph threads on which the transaction has run.
        checkpoints: Which of their checkpoints are stored.
        earlier: What the thread's earlier sagas have left to this one.
        chosen_rollback: What the run's config has in place of the option ``rollback``, if anything.
        may_displace: Whether the run takes the place of another, whose saga had not begun when this one looked.
        request: The idempotency key, and whether it was used before.
        active_runs: The graph runs and nested blocks that have neither ended nor been interrupted.
        caller_threads: The application's Python threads, which run the undos of their own calls while they wait.
        text_approvals: With ``approvals="text"``, the approval for which each graph run waits, by the run's name.
        replies: What the customer has written in reply to one.
    """

    def __init__(
        self, engine: TransactionEngine, options: TransactionOptions, *, lease: timedelta, resume_within: timedelta
    ) -> None:
        self.engine = engine
        self.options = options
        self._lease = lease
        self._resume_within = resume_within

        self.state: TransactionRunning | TransactionFinished = TransactionRunning()
        self.span = tracer.start_span("run")
        self.saga_client = self.saga(f"{RUN}{uuid.uuid4().hex}")
        self.served: ServedRunState | None = None
        self.recorder: RunRecorder | None = None

        self.run_state = RunState()
        self.calls = self.run_state.calls
        self.pivots = PivotQueue(self.calls)
        self.refused_attempts: dict[str, ToolAttemptResult] = {}
        self.faults: list[BaseException] = []
        self.task_results: list[tuple[str, object]] = []
        self.graph_tools = GraphTools(engine.activities.registry)
        self.reads = ReadTracker(self.graph_tools)
        self.decisions = AuditDecisionBuffer(engine)
        self.progress = SagaProgress(self._read_report)
        self.threads = TransactionThreads()
        self.checkpoints = StoredCheckpoints()
        self.earlier = EarlierSagas()
        self.chosen_rollback: object = None
        self.may_displace = False
        self.request = KeyedRequest()
        self.active_runs: set[object] = set()
        self.caller_threads = CallerThreads()
        self.text_approvals: dict[str, TextApprovalPrompt] = {}
        self.replies = CustomerReplies()

        # The model calls since the user's last message.
        self._model_calls = 0
        # The tools that were prepared for a step.
        self._tools: dict[str, SagaToolDefinition] = {}
        # None until the ``principal`` option was applied. ``saga_client.start`` has a default principal even before
        # that.
        self._principal: Principal | None = None
        self._saving = asyncio.Lock()
        self._displacing: asyncio.Task[None] | None = None
        engine.transactions.add(self)

    @property
    def saga_options(self) -> SagaOptions:
        """The application's options; for a served run its saga's, since a batch's line has a later deadline."""
        return self.saga_client.start.options if self.served else self.engine.options

    @property
    def policy(self) -> Policy:
        """The option ``policy``, or else one without rules."""
        return self.options.policy or Policy()

    @property
    def asks_in_text(self) -> bool:
        """Whether a question is a sentence. A served run takes its decisions from the inbox, and not from the chat."""
        return self.options.approvals == "text" and not self.served

    @property
    def is_finished(self) -> bool:
        """Whether the run or block has ended."""
        return isinstance(self.state, TransactionFinished)

    def fail(self, error: BaseException | None) -> None:
        """Keep the transaction from committing. Only the first error counts, and none after the run has ended."""
        if isinstance(self.state, TransactionRunning) and self.state.failure is None:
            self.state = TransactionRunning(error)

    def finish(self, state: TransactionFinished) -> TransactionFinished:
        """Take no further tool calls, and return ``state``. Call this again once the saga's outcome is known."""
        self.state = state
        return state

    def switch_to(self, saga: SagaClient) -> None:
        """Use a saga that the run's thread or turn names, in place of one with a random id."""
        self.saga_client = saga

    def serve_turn(self, saga: SagaClient, served: ServedRunState) -> None:
        """Make this the transaction of a served run, which uses the saga of its turn."""
        saga.mark_started()
        self.switch_to(saga)
        self.earlier.inherit(saga.start.earlier)
        self.served = served

    def record_with(self, recorder: RunRecorder) -> None:
        """Record the run that begins this transaction, or let a replay answer for its tools."""
        self.recorder = recorder

    def add_options(self, inner: TransactionOptions, outer: Sequence[TransactionOptions], *, in_graph: bool) -> None:
        """Apply the options of a graph or block within the ``outer`` ones. Raises ``CountermandError``."""
        # A saga gets its policy when it starts: with its first step, or with the use of an idempotency key. Its
        # principal is compared at each step.
        may_have_started = self._tools or self.request.key
        fixed = ("policy",) if may_have_started else ()
        self.options = nest(inner, outer, in_graph=in_graph, fixed=fixed)

    def choose_rollback(self, rollback: object) -> None:
        """Record the choice in the config of the outermost run. A served run has none: its saga has begun."""
        if self.served:
            self.check_rollback(rollback)
        self.chosen_rollback = rollback

    def check_rollback(self, rollback: object) -> None:
        """Raise ``CountermandError`` if the config of a run that joins this saga has a choice that can't apply."""
        mode = self.saga_client.start.rollback if self.served else self.options.rollback
        if rollback not in (None, self.chosen_rollback, mode):
            self.stop(
                CountermandError(
                    f"{CHOSEN_ROLLBACK}={rollback!r} can't apply within another graph, a block or a served "
                    f"conversation, whose saga has rollback={mode!r}: set it for the outermost one, or omit it"
                )
            )

    def count_model_call(self, responses: int) -> int:
        """Count a model call, given the ``responses`` that follow the user's last message. Returns its number."""
        # A summary may have replaced some responses. Without any, this is a new message, and the count starts again.
        earlier = max(responses, self._model_calls) if responses else 0
        self._model_calls = earlier + 1
        return self._model_calls

    def stop(self, error: Exception) -> NoReturn:
        """Raise an error that keeps the transaction from committing, even if the graph or the block handles it."""
        self.fail(error)
        raise error

    def show(self, event: JsonObject) -> None:
        """Write an event to the ``custom`` stream of the running graph, if ``progress`` was asked for."""
        if self.options.progress:
            with suppress(RuntimeError, KeyError):  # Plain code has no stream.
                get_stream_writer()(event)

    def next_deadline(self) -> datetime | None:
        """Return until when ``keep_open`` would hold the saga open if its run ended now; None if the saga would end."""
        keep_open = self.options.keep_open
        if keep_open is None:
            return None
        if self.run_state.requested_outcome.is_requested:
            return None
        effects = self.calls.effects()
        if not effects:
            return None
        if any(effect.is_pivot for effect in effects):
            # Staying open has no use after the pivot: neither silence nor a later failure could undo the saga.
            return None
        return datetime.now(UTC) + keep_open

    def saga(self, saga_id: str) -> SagaClient:
        """A client for a saga of the same application."""
        return SagaClient(self.engine, saga_id, ApplicationSagaInput(lease=self._lease))

    async def _read_report(self) -> SagaReport:
        return await self.saga_client.status()

    async def use_key(self, request: IdempotentRequest, obstacle: Obstacle, caller: WaitingCaller) -> None:
        """Start the saga of a request with an idempotency key. If the key was used before, wait for that outcome.

        In the second case ``request`` has that outcome, and the run gets the recorded results in place of making its
        calls. If the first run dies, this transaction takes its saga over, unless there is an ``obstacle``.

        Raises:
            IdempotencyError: The key was used for another request.
            SagaRolledBack: The first request has left something in effect, or was revoked.
        """
        if self.options.keep_open:
            raise ValueError("a saga with keep_open takes several requests, so it can't have an idempotency_key")

        start = self._saga_input(request.principal)
        with unreachable_means(f"Request {request.key!r} was not run"):
            self.saga_client, first = await start_or_await(self.engine, request, start, obstacle, caller)

        self._principal = request.principal
        if isinstance(first, ResumeState):
            self.request.record_key(request.key, None)
            await self.take_over(self.saga_client, first)
            return
        self.request.record_key(request.key, first)
        # If the run was cancelled while we waited, nothing would end the saga. So we let its lease run out.
        if first is None and not self.is_finished:
            await self.saga_client.hold()

    async def take_over(self, saga: SagaClient, progress: ResumeState) -> None:
        """Adopt the saga of an earlier delivery of the request, whose run has died."""
        logger.info("saga %s: its run has died, and a repeat of its request continues it", saga.id)
        self.request.has_taken_over = True
        await self.adopt(saga, progress)

    async def adopt(self, saga: SagaClient, progress: ResumeState) -> None:
        """Make an open saga this transaction's, with its calls and its principal, and keep its lease from now on."""
        self.switch_to(saga)
        saga.mark_started()
        self.run_state.load(progress)
        # If the run was cancelled meanwhile, the lease has to run out.
        if not self.is_finished:
            await saga.hold()
        self._continue_as(progress)

    async def confirm_lease(self, _caller: WaitingCaller) -> None:
        """Stop the run if another one has taken its saga over."""
        await self.saga_client.confirm_lease()
        if self.saga_client.is_taken_over:
            self.fail(self.saga_client.taken_over_error())

    def own_refusal(self, message: str) -> ToolRefused:
        """Return the error for a refusal that no tool has raised."""
        refusal = ToolRefused(message)
        self.faults.append(refusal)
        return refusal

    def is_fault(self, error: BaseException) -> bool:
        """Whether an error is one of the ``faults``, or was raised because of one."""
        return any(cause in self.faults for cause in causes(error, None))

    def check_open(self) -> None:
        """Raise an error if the saga takes no further steps, because it was rolled back or its run has failed."""
        ended = self.saga_client.ended
        failure = self.state.failure
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            raise SagaRolledBack(ended.report) from failure
        if isinstance(failure, Exception):
            raise failure

    def prepare(self, definition: SagaToolDefinition) -> None:
        """Check the set-up before a step, so that a mistake in it shows before the effect and not at the undo.

        This also fixes the saga's principal and policy. Raises ``CountermandError``.
        """
        tool = definition.tool
        if self.is_finished:
            # The call comes from background work that has outlived its run or block.
            raise NoTransaction(tool.name)
        self._check_name_collision(definition)
        check_results_are_judged([tool])

        # A toolset's lifespan opens the connections that its tools use. Our workers enter it only for the toolsets
        # that the application was given.
        if has_lifespan(tool) and self.engine.tools.get(tool.name) is not tool:
            raise ToolDeclarationError(f"tool {tool.name!r} needs a lifespan: pass its toolset to Countermand(...)")
        if definition.declared.options.get("interrupts_first") and (runs_on_worker(tool) or tool.outbox):
            raise ToolDeclarationError(
                f"tool {tool.name!r} runs on a worker, where it can't interrupt a graph: remove interrupts_first=, and "
                "ask in a node or with approval='always'"
            )

        # A saga that stays open must be found by the next message: through a thread, or a served graph's session.
        # If the saga has started before its first step, a thread has found it already.
        can_be_found_again = self.threads.observers or self.served or self.saga_client.started
        if self.options.keep_open and not can_be_found_again:
            raise CountermandError(
                "keep_open needs a graph with a checkpointer and a thread_id, to find the saga again"
            )

        # A rule with a misspelled name would leave its tool unguarded. ``name_index`` knows all tools of this process.
        if unknown := self.policy.ruled_tools - name_index.names():
            raise ToolDeclarationError(f"the policy has a rule for {min(unknown)!r}, which is not a declared tool")

        self.apply_options()
        self.engine.activities.registry.record_call(tool)

    def record_undeclared(self, name: str) -> None:
        """Tell the saga that a tool runs outside it, so that a rollback after a crash does not claim to be complete."""
        is_new = name not in self.run_state.undeclared
        self.run_state.undeclared.add(name)
        # A served run saves its state before such a tool by itself.
        if is_new and not (self.served or self.is_finished):
            saving = self.engine.submit(self.save())
            # The tool must not depend on Temporal, and an event loop must not block. The run's end saves again.
            concurrent.futures.wait([saving], timeout=0 if is_on_loop() else _SAVE_SECONDS)

    def is_shared(self, tool_name: str) -> bool:
        """Whether every process of this release has a tool, unlike one that a node declares while it runs."""
        return self.graph_tools.is_own(tool_name) or self.engine.activities.registry.is_shared(tool_name)

    def _check_name_collision(self, definition: SagaToolDefinition) -> None:
        """Raise ``ToolDeclarationError`` if the saga has used another tool of the same name, and could confuse the two.

        A saga finds an undo or a probe by its tool's name, so two tools may share a name only if they share those
        functions. A queued call is itself found by name, and could run the wrong tool.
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
        return self.act_for(source or self.saga_client.start.principal)

    def act_for(self, principal: Principal) -> Principal:
        """Set the input with which the saga will start; or, once it has started, check that it has this principal."""
        if not self.saga_client.started:
            self.saga_client.start = self._saga_input(principal)
        self.check_principal(principal)
        self._principal = principal
        return principal

    def _saga_input(self, principal: Principal) -> ApplicationSagaInput:
        return ApplicationSagaInput(
            lease=self._lease,
            policy=self.policy,
            principal=principal,
            thread=self.threads.first_id,
            earlier=self.earlier.policy_state,
            rollback=self.options.rollback,
            traceparent=traceparent_of(self.span),
        )

    def _continue_as(self, saga: ResumeState) -> None:
        """Adopt the principal and ``rollback`` of a saga that is taken over. With another principal, this fails."""
        fixed = {"principal": saga.principal, "rollback": saga.rollback}
        self.saga_client.start = self.saga_client.start.model_copy(update=fixed)
        if isinstance(self.options.principal, Principal):
            # Checked now, because the run may commit without another call, which would check it.
            with suppress(CountermandError):
                self.check_principal(self.options.principal)

    def check_principal(self, principal: Principal) -> None:
        """Fail the transaction, and raise ``CountermandError``, if the saga runs for someone else."""
        if principal == self.saga_client.start.principal:
            return
        problem = f"saga {self.saga_client.id} belongs to another principal than {principal.stored}"
        if self.served is not None:
            problem += (
                ": a served graph acts for its user, so pass principal=lambda run: Principal(user=run.context.user_id)"
                ", or set the key that yours reads, as in --configurable 'customer_id={user}'"
            )
        self.stop(CountermandError(problem))

    @property
    def needs_saga(self) -> bool:
        """Whether the saga's workflow has to be started before a pause, although no call has reached it.

        The saga keeps the client state for the run that resumes this one. That run must learn of refused calls, of
        untrusted reads, and of the model calls that have chosen its next effect.
        """
        if self.saga_client.started or self.saga_client.ended:
            return False
        return not self.run_state.is_empty or self.reads.read_untrusted or self.decisions.announce_step

    async def begin(self, find_principal: Callable[[], Awaitable[Principal]], caller: WaitingCaller) -> None:
        """Start the saga without a step. ``find_principal`` is used if no task has applied the options yet."""
        if self._principal is None:
            self.act_for(await find_principal())
        await self.threads.mark(caller)
        await self.displace_other_run()
        # Runs that resume the same checkpoint share one saga, so another run may have started it.
        with suppress(WorkflowAlreadyStartedError):
            await self.saga_client.begin()
        await self.saga_client.hold()

    async def displace_other_run(self) -> None:
        """Begin the saga; or take it over, if the run whose place this one takes has begun it meanwhile."""
        if not self.may_displace:
            return
        # Parallel calls share one request.
        self._displacing = self._displacing or asyncio.create_task(self._begin_or_take_over())
        await asyncio.shield(self._displacing)

    async def _begin_or_take_over(self) -> None:
        try:
            await self.saga_client.begin()
        except WorkflowAlreadyStartedError:
            if progress := await self.saga_client.resume(force=True):
                self.run_state.add_calls_of_other_run(progress)

    async def save(self, *, pause: bool = False) -> None:
        """Send the run's state to the saga, if there is one. With ``pause``, the saga then waits to be resumed."""
        if self.saga_client.started:
            await self._send_client_state(self._resume_within if pause else None)

    async def pause_for_message(self) -> None:
        """Send the run's state to the saga, which then waits up to ``keep_open`` for its thread's next message."""
        await self._send_client_state(self.options.keep_open, for_message=True)

    async def _send_client_state(self, deadline: timedelta | None, *, for_message: bool = False) -> None:
        """Send all that a resuming run has to know.

        With a ``deadline``, the saga pauses for that long. Without one, it stores the client state, and we keep the
        lease.
        """
        # An earlier request without a deadline must not overtake a pause.
        async with self._saving, self.decisions.sending() as decisions:
            with self.run_state.sending() as state_delta:
                seen = self.reads.state()
                pause = PauseRequest(
                    state_delta=state_delta, deadline=deadline, seen=seen, for_message=for_message, decisions=decisions
                )
                await self.saga_client.pause(pause)
