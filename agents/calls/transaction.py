"""``Transaction``: one saga, as the process that drives it sees it. Its coroutines run on the engine's loop."""

import asyncio
import logging
import uuid
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal, Protocol, TypeVar, cast, get_args

from langgraph.config import get_stream_writer
from langgraph.runtime import Runtime, get_runtime
from temporalio.exceptions import WorkflowAlreadyStartedError
from temporalio.service import RPCError

from countermand.agents.calls.approvals import ApprovalForm, SpokenQuestion
from countermand.agents.calls.caller import Caller, Work
from countermand.agents.calls.engine import Engine
from countermand.agents.calls.graph_tools import GraphTools
from countermand.agents.calls.memo import CallMemo
from countermand.agents.calls.notices import notice_of
from countermand.agents.calls.reads import Reads
from countermand.agents.calls.recorder import Recorder
from countermand.agents.calls.remote import Decisions, RemoteSaga
from countermand.agents.calls.repeats import FirstOutcome, Remains, claim, report_of_run
from countermand.saga.driven.messages import OpenTransaction, Pause, Rollback, Wish
from countermand.saga.model.errors import (
    CountermandError,
    NoTransaction,
    PolicyRefused,
    SagaFailed,
    SagaRolledBack,
    TemporalUnreachable,
    ToolDeclarationError,
    ToolRefused,
)
from countermand.saga.model.ids import RUN
from countermand.saga.model.masking import masked_for_log
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import LASTING, Cause, CauseKind, SagaReport, SagaState
from countermand.saga.model.toolset import has_lifespan
from countermand.saga.model.types import ANONYMOUS, JsonObject, Principal
from countermand.saga.model.usage import ModelBudgets
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.limits import Carried, SessionState, check_complete
from countermand.saga.requests import Request
from countermand.tools.langchain import namesakes
from countermand.tools.langchain.saga_tool import Definition

T = TypeVar("T")
ErrorT = TypeVar("ErrorT", bound=Exception)
OnUndeclared = Literal["report", "refuse"]
OnFork = Literal["tell", "undo"]
Check = Callable[[Any, SagaReport], bool | Awaitable[bool]]
PrincipalSource = Principal | Callable[[Runtime[Any]], Principal]

logger = logging.getLogger("countermand")

KEEP_NODES = "keep a node, under its name, until the runs that wait for it have ended"

_STOPPED = Cause(kind=CauseKind.CANCELLED, message="the run was stopped before its end")

_LOOK_FOR_UNDOS = 0.2
"""Seconds between looks at a rollback whose undos a stream shows."""


@dataclass(frozen=True, kw_only=True)
class TransactionOptions:
    """The arguments of ``wrap`` and ``transaction``."""

    principal: PrincipalSource | None = None
    policy: Policy | None = None
    rollback: Rollback = "on_refusal"
    approvals: ApprovalForm = "structured"
    progress: bool = False
    keep_open: timedelta | None = None
    reads: Collection[str] = ()
    undeclared: OnUndeclared = "report"
    on_fork: OnFork = "tell"
    check: Check | None = None
    budgets: ModelBudgets | None = None
    may_end_early: Collection[str] = ()
    dry_run: bool = False

    def __post_init__(self) -> None:
        """Reject invalid options now; otherwise they would be noticed only after an effect."""
        if self.keep_open is not None and not (type(self.keep_open) is timedelta and self.keep_open > timedelta()):
            raise ValueError(f"keep_open is {self.keep_open!r}: pass a positive timedelta")
        choices = {"rollback": Rollback, "approvals": ApprovalForm, "undeclared": OnUndeclared, "on_fork": OnFork}
        for option, literal in choices.items():
            if (given := getattr(self, option)) not in get_args(literal):
                raise ValueError(f"{option} is {given!r}: pass {' or '.join(map(repr, get_args(literal)))}")
        if self.rollback == "on_request" and self.keep_open:
            raise ValueError("keep_open rolls back if no message comes, which rollback='on_request' forbids: omit one")
        if not (self.check is None or callable(self.check)):
            raise TypeError(f"check is {self.check!r}: pass a function that takes the state and the report")
        if not isinstance(cast("object", self.budgets), ModelBudgets | None):
            raise TypeError(f"budgets is {self.budgets!r}: pass ModelBudgets(session=..., day=...)")
        for option, names in (("reads", self.reads), ("may_end_early", self.may_end_early)):
            if isinstance(names, str) or not all(type(name) is str for name in names):
                raise TypeError(f"{option} is {names!r}: pass a list of names, such as ['search', 'get_*']")
        if not (self.principal is None or isinstance(self.principal, Principal) or callable(self.principal)):
            raise TypeError(
                f"principal is {self.principal!r}: pass Principal(user=...), or a function that returns one"
            )

    @property
    def is_strict(self) -> bool:
        """Whether the effects of a run only make sense together, so that any gap in its work rolls it back."""
        return self.rollback == "on_refusal"


@dataclass(frozen=True)
class Running:
    """The state of a transaction whose run or block continues.

    Attributes:
        failure: Why it can't commit. The error is kept here, since a graph may swallow it.
    """

    failure: BaseException | None = None


@dataclass(frozen=True)
class Finished:
    """The state of a transaction whose run or block has ended.

    Attributes:
        failure: The error that has kept it from committing, if one has.
        report: The saga's report, which is ``open`` if it waits; None if it had no step.
        notice: What was undone or kept, in words; empty if it has committed.
        has_only_flaw: Whether its run has returned, and its saga was ``kept`` because of a gap in the run's work.
        paused: Whether it waits to be resumed.
        open_until: Until when it waits for its thread's next message, if it does.
    """

    failure: BaseException | None
    report: SagaReport | None = None
    notice: str = ""
    has_only_flaw: bool = False
    paused: bool = False
    open_until: datetime | None = None

    def note_on(self, error: ErrorT) -> ErrorT:
        """Add a note of what was undone to an error, and return that error."""
        error.add_note(f"Saga {self.report and self.report.id}: {self.notice}")
        return error


@dataclass
class Served:
    """A run of a served graph, which a worker makes for a turn. The turn's saga exists already, and outlives the run.

    Attributes:
        name: The name of the turn's runs in the positions of their calls.
        continues: Whether it starts from a checkpoint of an earlier run of its turn.
        is_lost: Whether the saga has given it up, or will. It must then leave the saga to the next run.
        undeclared: By the path of their task, the undeclared tools that a later run would call again.
    """

    name: str
    continues: bool = False
    is_lost: bool = False
    undeclared: dict[str, str] = field(default_factory=dict[str, str])


Begin = Callable[[TransactionOptions], "Transaction"]
"""Begins a transaction of an application."""


class Reader(Protocol):
    """A LangGraph thread on which a transaction has run, and which learns how that transaction ends."""

    async def mark(self, caller: Caller) -> None:
        """Let later runs of the thread know that it has a saga."""

    async def learn(self, finished: Finished, caller: Caller) -> None:
        """Bring the thread's messages up to date with the transaction's end."""


class Transaction:
    """The client's side of one saga. Its workflow starts with the first effect, or at once with an idempotency key.

    Attributes:
        graph_tools: The tools of the graph that it runs.
        earlier: What its thread has spent and read before.
        carried: What counts of the saga whose run it finishes, if that has stopped after its pivot.
        active_runs: The graph runs and nested blocks that have neither ended nor been interrupted.
        threads: The threads that it has run on.
        remains: What those threads must not do again.
        thread_id: The thread of its first run that has one.
        asked_in_words: By run, the approval for which it waits, with ``approvals="text"``.
        key: The idempotency key by which it has found its saga.
        first: If it repeats a request, the outcome of the first. It then makes no call.
        answer: What a repeat of its request will get.
        shown_undos: The steps whose undos a ``custom`` stream has shown; None if there is no such stream.
        served: Set if a worker makes its run for a turn.
        recorder: Set if its run is recorded or replayed.
        model_calls: How many ``TurnMiddleware`` has counted since the user's last message.
        save_reads: Stores what its reads mean for the policy, while it runs a graph that has a thread.
    """

    def __init__(
        self, engine: Engine, options: TransactionOptions, *, lease: timedelta, resume_within: timedelta
    ) -> None:
        self.engine = engine
        self.options = options
        self.memo = CallMemo()
        self.graph_tools = GraphTools()
        self.reads = Reads(self.graph_tools)
        self._lease, self._resume_within = lease, resume_within
        self.state: Running | Finished = Running()
        self.remote = self.saga(f"{RUN}{uuid.uuid4().hex}")
        self.earlier, self.carried = SessionState(), Carried()
        self.active_runs: set[object] = set()
        self.thread_id = ""
        self.threads: dict[object, Reader] = {}
        self.remains, self.decisions = Remains(), Decisions(engine)
        self.asked_in_words: dict[str, SpokenQuestion] = {}
        self.key: str | None = None
        self.first: FirstOutcome | None = None
        self.answer: JsonObject = {}
        self.shown_undos: set[int] | None = None
        self.served: Served | None = None
        self.recorder: Recorder | None = None
        self.model_calls = 0
        self.save_reads: Work[None] | None = None
        self._tools: dict[str, Definition] = {}
        self._script_tools: set[str] = set()
        self._principal: Principal | None = None
        engine.transactions.add(self)

    @property
    def is_finished(self) -> bool:
        """Whether its run or block has ended."""
        return isinstance(self.state, Finished)

    def fail(self, error: BaseException | None) -> None:
        """Keep the transaction from committing. Only the first error is kept."""
        if self.state == Running():
            self.state = Running(error)

    def show(self, event: JsonObject) -> None:
        """Write an event to the ``custom`` stream of the running graph, if ``progress`` was asked for."""
        if self.options.progress:
            with suppress(RuntimeError, KeyError):  # Plain code has no stream.
                get_stream_writer()(event)

    async def mark_threads(self, caller: Caller) -> None:
        """Tell its threads that they have a saga. Call it before any request that may start the saga."""
        for thread in [*self.threads.values()]:
            await thread.mark(caller)

    def next_deadline(self) -> datetime | None:
        """Return until when ``keep_open`` would hold the saga open if its run ended now; None if the saga would end."""
        effects, keep_open = self.memo.effects(), None if self.options.dry_run else self.options.keep_open
        # After its pivot, neither silence nor a later failure could undo it.
        if keep_open is None or self.memo.decision != Wish() or not effects or any(e.pivots for e in effects):
            return None
        return datetime.now(UTC) + keep_open

    def saga(self, saga_id: str) -> RemoteSaga:
        """A handle to a saga of the same application."""
        return RemoteSaga(self.engine, saga_id, OpenTransaction(lease=self._lease))

    async def claim(self, request: Request, caller: Caller) -> None:
        """Start the saga of a request; or, if the request is a repeat, wait for the outcome of the ``first``.

        Raises:
            IdempotencyError: The key was used for another request.
            SagaRolledBack: The first request has left something in effect, or was revoked.
        """
        if self.options.dry_run:
            raise ValueError("a dry run must not use up an idempotency_key: pass only one of them")
        if self.options.keep_open:
            raise ValueError("a saga with keep_open takes several requests, so it can't have an idempotency_key")
        key, principal = request.key, request.principal
        start = OpenTransaction(
            lease=self._lease,
            policy=self.options.policy or Policy(),
            principal=principal,
            thread=self.thread_id,
            rollback=self.options.rollback,
        )
        try:
            self.remote, self.first = await claim(self.engine, request, start, caller)
        except RPCError as error:
            raise TemporalUnreachable(f"request {key!r} was not run, as Temporal does not answer ({error})") from error
        self.key, self._principal = key, principal
        if self.first is None and not self.is_finished:  # If the run was cancelled meanwhile, the lease runs out.
            await self.remote.hold()

    def join(self, inner: TransactionOptions) -> None:
        """Take on the principal and policy of a nested block or graph. Raises ``CountermandError``."""
        outer = self.options
        if inner.dry_run and not outer.dry_run:
            error = CountermandError("a dry run is a whole saga: pass dry_run to the outermost run or block")
            self.fail(error)
            raise error
        if inner.policy not in (None, outer.policy) and (outer.policy or self._tools or self.key or outer.budgets):
            raise CountermandError("a saga has one policy: pass it to the outermost wrap() or transaction()")
        if outer.budgets and inner.budgets not in (None, outer.budgets):
            raise CountermandError("a saga has one set of budgets: pass it to the outermost wrap()")
        are_fixed = isinstance(outer.principal, Principal) and isinstance(inner.principal, Principal)
        if are_fixed and outer.principal != inner.principal:
            raise CountermandError(
                f"a saga has one principal, but got both {outer.principal!r} and {inner.principal!r}"
            )
        self.options = replace(
            outer,
            principal=outer.principal or inner.principal,
            policy=outer.policy or inner.policy,
            budgets=outer.budgets or inner.budgets,
            approvals="text" if inner.approvals == "text" else outer.approvals,
            progress=outer.progress or inner.progress,
        )

    def check_open(self) -> None:
        """Raise an error if the saga takes no further steps, because it was rolled back or its run has failed."""
        ended, failure = self.remote.ended, self.state.failure
        if ended is not None and ended.report.state is not SagaState.COMMITTED:
            raise SagaRolledBack(ended.report) from failure
        if isinstance(failure, Exception):
            raise failure

    def prepare(self, definition: Definition) -> None:
        """Check before a step that its tool could be undone, and apply the options. Raises ``CountermandError``."""
        tool, policy = definition.tool, self.options.policy or Policy()
        for each in definition.script_tools:
            self._script_tools.add(each.tool.name)
            self.prepare(each)
        if self.is_finished:
            raise NoTransaction(tool.name)
        self._check_namesake(definition)
        if definition.on_worker and has_lifespan(tool) and self.engine.tools.get(tool.name) is not tool:
            raise ToolDeclarationError(f"tool {tool.name!r} needs a lifespan: pass its toolset to Countermand(...)")
        # With budgets, a model call has started the saga, and not a thread that has found it again.
        is_continued = self.remote.started and not self.options.budgets
        if self.options.keep_open and not (self.threads or self.served or is_continued or self.options.dry_run):
            raise CountermandError(
                "keep_open needs a graph with a checkpointer and a thread_id, to find the saga again"
            )
        if unknown := policy.ruled_tools - namesakes.names():
            raise ToolDeclarationError(f"the policy has a rule for {min(unknown)!r}, which is not a declared tool")
        if self.apply_options() == ANONYMOUS and definition.needs_principal:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: it asks for the principal: pass one to wrap() or transaction()"
            )
        self.engine.activities.known.warn_if_unknown(tool)

    def is_shared(self, tool_name: str) -> bool:
        """Whether every process of this release has a tool, unlike one that a node declares while it runs."""
        return self.graph_tools.is_own(tool_name) or self.engine.activities.known.is_shared(tool_name)

    def _check_namesake(self, definition: Definition) -> None:
        """Refuse a second tool with the same name, unless it does not matter which of them the saga finds by that name.

        It does not for the file tools of two folders, which share their undo and their probe.
        """
        tool = definition.tool
        first = self._tools.setdefault(tool.name, definition)
        if first.tool is tool:
            return
        is_called_by_name = tool.outbox or first.tool.outbox or tool.name in self._script_tools
        if is_called_by_name or not definition.has_functions_of(first):
            raise ToolDeclarationError(f"two different tools of one saga are named {tool.name!r}: declare it once")

    def apply_options(self) -> Principal:
        """Fix the principal and policy with which the saga starts, and return the principal.

        Call it within a task: only there is LangGraph's runtime known, from which a function may take the principal.
        """
        source = self.options.principal
        return self.act_for(source(get_runtime()) if callable(source) else source or self.remote.start.principal)

    def act_for(self, principal: Principal) -> Principal:
        """Like ``apply_options``, with a principal that is known."""
        if self.memo.finishes:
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
            )
        self.check_principal(principal)
        self._principal = principal
        return principal

    def continue_for(self, principal: Principal) -> None:
        """Adopt the principal of a saga that is taken over. The transaction fails if it was given another one."""
        self.remote.start = self.remote.start.model_copy(update={"principal": principal})
        if isinstance(self.options.principal, Principal):
            # The run may commit without another call.
            try:
                self.check_principal(self.options.principal)
            except CountermandError as error:
                self.fail(error)

    def check_principal(self, principal: Principal) -> None:
        """Raise ``CountermandError`` if the saga runs for someone else."""
        if principal != self.remote.start.principal:
            raise CountermandError(f"saga {self.remote.id} belongs to another principal than {principal}")

    @property
    def needs_saga(self) -> bool:
        """Whether its workflow has not started, although a run that resumes this one would need what it knows."""
        knows_something = not self.memo.is_empty or self.reads.read_untrusted or self.decisions.announce_step
        return knows_something and not (self.remote.started or self.remote.ended)

    async def begin(self, find_principal: Callable[[], Awaitable[Principal]], caller: Caller) -> None:
        """Start the saga before its first step. ``find_principal`` is needed if no task has told the principal."""
        if self._principal is None:
            self.act_for(await find_principal())
        await self.mark_threads(caller)
        with suppress(WorkflowAlreadyStartedError):
            await self.remote.begin()
        await self.remote.hold()

    async def save(self, *, pause: bool = False) -> None:
        """Send the memo to the saga, if there is one. With ``pause``, the saga then waits to be resumed."""
        if self.remote.started:
            await self._pause(self._resume_within if pause else None)

    async def _pause(self, deadline: timedelta | None, *, for_message: bool = False) -> None:
        async with self.decisions.sending() as decisions:
            with self.memo.sending() as notes:
                seen = self.reads.state()
                await self.remote.pause(
                    Pause(notes=notes, deadline=deadline, seen=seen, for_message=for_message, decisions=decisions)
                )

    async def finish(self, error: BaseException | None, caller: Caller) -> Finished:
        """Commit, roll back or pause, after a run or block that ended with ``error``.

        Raises:
            CountermandError: The saga's end is not known.
        """
        remote, failure = self.remote, error or self.state.failure
        self.state = Finished(self.state.failure)
        if self.served and (self.served.is_lost or isinstance(self.state.failure, TemporalUnreachable)):
            return self.state
        if self.first is not None:
            failure = failure or self.first.left_over()
            self.state = Finished(failure, None if failure else self.first.report)
            return self.state
        if failure is None and remote.ended is None and self.memo.paused and not self.active_runs:
            # A node that has timed out may have left a call running, and its loop may close once this returns.
            await remote.finish_calls()
            await self.save(pause=True)
            self.state = Finished(None, await remote.status() if remote.started else None, paused=True)
            return self.state
        cause = self._why_not_commit(failure)
        deadline = self.next_deadline() if (cause is None or cause.kept) and remote.ended is None else None
        if deadline and (report := await remote.status()).state is SagaState.OPEN:
            await self._pause(self.options.keep_open, for_message=True)
            self.state = Finished(None, report, open_until=deadline)
            return self.state
        report = await self._end(cause, error, caller)
        finished = self.state = await self._finished(report, cause)
        # A thread that does not learn of a rollback would go on telling its user that the effects exist.
        caller.is_optional = True
        for thread in self.threads.values():
            try:
                await thread.learn(replace(finished, failure=failure), caller)
            except Exception as problem:  # noqa: BLE001 - its checkpointer may be closed by now
                logger.info("the thread of saga %s learns of its end in its next run: %r", remote.id, problem)
        if self.memo.finishes:
            if cause is None and report is not None and report.state not in LASTING:
                cause = report.cause
            self.state = await self._finished(
                await self._end_first_part(None if cause and cause.kept else cause), cause
            )
        return self.state

    async def _finished(self, report: SagaReport | None, cause: Cause | None) -> Finished:
        if report is not None and report.state is not SagaState.COMMITTED:
            # The saga may have been stopped for another reason, just before this one has reached it.
            is_for_flaw = bool(cause and cause.kept and report.cause and report.cause.message == cause.message)
            has_only_flaw = is_for_flaw and report.state is SagaState.KEPT
            return Finished(self.state.failure, report, await notice_of(self.engine, report), has_only_flaw)
        for refusal in map(masked_for_log, self.memo.refusals() if report else ()):
            logger.warning("saga %s committed without a call that was refused: %s", report and report.id, refusal)
        return Finished(self.state.failure, report)

    async def _end_first_part(self, cause: Cause | None) -> SagaReport:
        """Commit the saga that this one ``finishes`` unless there is a ``cause`` against it; report both as one."""
        if cause is None:
            await self.saga(self.memo.finishes).finish_by(self.remote.id)
        report = await report_of_run(await self.engine.client(), self.memo.finishes)
        return report.model_copy(update={"cause": cause}) if cause and report.cause else report

    async def showing_undos(self, request: Awaitable[T], caller: Caller, expected: Callable[[], object]) -> T:
        """Wait for a request to the saga. While a rollback is ``expected``, show its undos as they happen."""

        async def look() -> None:
            while self.shown_undos is not None:
                await asyncio.sleep(_LOOK_FOR_UNDOS)
                if expected():
                    with suppress(CountermandError):  # The request reports an outage.
                        self.show_undos(await self.remote.status(), caller)

        looking = asyncio.create_task(look())
        try:
            return await request
        finally:
            looking.cancel()

    def show_undos(self, report: SagaReport, caller: Caller) -> None:
        """Send an event for each undo that is done, once."""
        shown = self.shown_undos
        for step in sorted(report.steps, key=lambda step: step.undo_no or 0):
            if step.was_undone and shown is not None and step.no not in shown:
                shown.add(step.no)
                caller.send({"countermand": "undo", "saga": report.id, "tool": step.tool, "step": step.no})

    async def _end(self, cause: Cause | None, error: BaseException | None, caller: Caller) -> SagaReport | None:
        remote = self.remote
        # Only its key has started the saga, so that the run ends as one without a saga would.
        has_failed_check = bool(self.memo.decision.failed_check)
        in_vain = cause is not None and self.key is not None and not (self.memo.entries or has_failed_check)
        cause = cause and (cause.model_copy(update={"kind": CauseKind.NO_EFFECT}) if in_vain else cause)
        if remote.started and remote.ended is None:
            try:
                if cause and self._has_notes_for_failure():
                    await self.save()
                async with self.decisions.sending() as decisions:
                    await self.showing_undos(remote.end(cause, self.answer, decisions), caller, lambda: cause)
            except CountermandError as problem:
                if isinstance(error, Exception | None):
                    # The caller's own error would not say that effects may remain.
                    raise problem from error or problem.__cause__
                error.add_note(str(problem))
        if remote.ended is not None:
            self.show_undos(remote.ended.report, caller)
            return None if in_vain else remote.ended.report
        if error is not None or (self.state.failure is not None and not has_failed_check):
            return None
        if remote.started:
            raise CountermandError(f"Temporal no longer has saga {remote.id}: check its effects by hand")
        if cause is None or not (self.memo.entries or has_failed_check) or self.memo.finishes:
            return None
        # None of its calls has reached Temporal.
        cause = cause.model_copy(update={"undeclared": tuple(sorted(self.memo.undeclared))})
        return SagaReport(id=remote.id, state=SagaState.COMPENSATED, cause=cause)

    def _has_notes_for_failure(self) -> bool:
        """Whether the saga needs the newest notes if it does not commit: for its report, or for a later resume."""
        has_pivot = any(entry.pivots for entry in self.memo.entries)
        return has_pivot or bool(self.memo.undeclared) or not self.options.is_strict

    def _why_not_commit(self, error: BaseException | None) -> Cause | None:
        """Return why the saga can't commit. If that cause is ``kept``, nothing is undone for it."""
        decision = self.memo.decision
        if isinstance(error, Exception) and not decision.failed_check:
            return _cause_of(error)
        if not isinstance(error, Exception | None):
            return _STOPPED
        if decision.failed_check:
            return Cause(kind=CauseKind.CHECK, message=decision.failed_check)
        if decision.abort_reason:
            return Cause(kind=CauseKind.ABORTED, message=decision.abort_reason)
        if flaw := self._flaw():
            may_stay = not self.options.is_strict and self.remote.started and bool(self.memo.effects())
            return flaw.model_copy(update={"kept": may_stay})
        return self._why_refused() or (None if self.remote.started else self._why_incomplete())

    def _flaw(self) -> Cause | None:
        """Return what is missing from a run that has returned without an error."""
        memo = self.memo
        if self.active_runs or memo.is_midway():
            return _STOPPED
        if cause := self.why_unfinished():
            return cause
        if message := memo.why_misjudged():
            return Cause(kind=CauseKind.NOT_COMMITTED, message=message, advice=memo.advice_on_forgotten())
        return None

    def _why_refused(self) -> Cause | None:
        refused = self.memo.refused()
        if not refused or not self.options.is_strict:
            return None
        first = refused[0]
        message = first.refusal or f"{first.tool} was interrupted, and the run has ended without it"
        return self._stopped_by(CauseKind.REFUSED, message, self.memo.advice_on(first))

    def why_unfinished(self) -> Cause | None:
        """Return why the run was not seen to finish; None if no agent has stopped early, and no task still waits."""
        unfinished = self.memo.unfinished
        if unfinished.stops:
            stop = unfinished.stops[0]
            return self._stopped_by(CauseKind.ABORTED, stop.reason, stop.advice)
        if unfinished.waiting:
            message = f"the run was paused at {unfinished.waiting[0]}, and has ended without continuing there"
            return self._stopped_by(CauseKind.NOT_COMMITTED, message, KEEP_NODES)
        return None

    def _stopped_by(self, kind: CauseKind, message: str, advice: str) -> Cause:
        """A cause of that kind, unless there is nothing to undo: the graph's own answer is then still true."""
        if not self.memo.effects():
            return Cause(kind=CauseKind.NO_EFFECT, message=message)
        return Cause(kind=kind, message=message, advice=advice)

    def _why_incomplete(self) -> Cause | None:
        """Apply ``all_or_none`` to the first part of a run whose rest has no step, and so no workflow that would."""
        try:
            check_complete(self.options.policy or Policy(), self.carried.tools)
        except PolicyRefused as refusal:
            return Cause(kind=CauseKind.POLICY, message=str(refusal))
        return None


def _cause_of(error: Exception) -> Cause:
    """Why a run that has raised this error is rolled back."""
    if isinstance(error, SagaFailed):
        return error.cause
    kind = CauseKind.ABORTED if isinstance(error, ToolRefused) else CauseKind.ERROR
    return Cause(kind=kind, message=masked_for_log(f"{type(error).__name__}: {as_one_line(error)}"))
