"""``Transaction``: one saga, as the process that drives it sees it."""

import logging
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal

from langgraph.runtime import Runtime, get_runtime

from countermand.application.calls.ledger import Decision, Ledger
from countermand.application.calls.reads import Reads
from countermand.application.engine.engine import Engine
from countermand.application.engine.remote import RemoteSaga
from countermand.application.engine.waiting import Mode
from countermand.saga.driven.application import Pause
from countermand.saga.driven.messages import Ended, OpenTransaction
from countermand.saga.model.errors import CountermandError, NoTransaction, SagaRolledBack, ToolDeclarationError
from countermand.saga.model.masking import masked
from countermand.saga.model.policy import Policy
from countermand.saga.model.reports import Cause, CauseKind, SagaReport, SagaState
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.toolset import has_lifespan
from countermand.saga.model.types import ANONYMOUS, Effect, Principal
from countermand.saga.model.wording import as_one_line
from countermand.saga.policy.session import SessionState
from countermand.tools.langchain import catalog
from countermand.tools.langchain.saga_tool import Definition

OnRefusal = Literal["rollback", "continue"]
PrincipalSource = Principal | Callable[[Runtime[Any]], Principal]

logger = logging.getLogger("countermand")


@dataclass(frozen=True)
class Terms:
    """The arguments of ``middleware`` and ``transaction``; None where none was given."""

    principal: PrincipalSource | None
    policy: Policy | None
    on_refusal: OnRefusal | None
    keep_open: timedelta | None = None

    def __post_init__(self) -> None:
        """Reject what would otherwise be noticed after an effect."""
        if self.keep_open is not None and not (type(self.keep_open) is timedelta and self.keep_open > timedelta()):
            raise ValueError(f"keep_open is {self.keep_open!r}: pass a positive timedelta")
        if self.on_refusal not in {None, "rollback", "continue"}:
            raise ValueError(f"on_refusal is {self.on_refusal!r}: pass 'rollback' or 'continue'")
        if not (self.principal is None or isinstance(self.principal, Principal) or callable(self.principal)):
            raise TypeError(
                f"principal is {self.principal!r}: pass Principal(user=...), or a function that returns one"
            )


class Transaction:
    """A saga whose workflow starts with its first effect.

    Attributes:
        started: Whether its workflow may exist.
        failure: Why it can't commit. It is kept here, since a graph may swallow the error that a call raised.
        running: The graph runs, nested blocks and jobs of pools that have neither ended nor been interrupted.
        on_rollback: By thread, what tells it about a rollback.
        keep_open: How long it waits for its thread's next message; None if it ends with its run or block.
        open_until: The end of that wait, once it has begun.
        takes_no_effects: Why it may only read, if so.
        unknown_end: Why its rollback could not be awaited.
        aborted: Why its agent has stopped short.
    """

    def __init__(self, engine: Engine, terms: Terms, *, lease: timedelta, resume_within: timedelta) -> None:
        self.engine, self.terms, self.ledger, self.reads = engine, terms, Ledger(), Reads()
        self._lease, self._resume_within = lease, resume_within
        self.remote = self.saga(f"run-{uuid.uuid4().hex}")
        self.earlier = SessionState()
        self.keep_open, self.aborted = terms.keep_open, ""
        self.open_until: datetime | None = None
        self.started, self.closed = False, False
        self.takes_no_effects = ""
        self.ended: Ended | None = None
        self.unknown_end: CountermandError | None = None
        self.failure: BaseException | None = None
        self.running: set[object] = set()
        self.on_rollback: dict[object, Callable[[SagaReport, Mode], Awaitable[object]]] = {}
        self._tools: dict[str, AnyTool] = {}

    def next_deadline(self) -> datetime | None:
        """Until when the saga would wait for the next message if its run ended now; None if it would end too."""
        effects = [
            entry for entry in self.ledger.entries if entry.done and not (entry.superseded or entry.committed_in)
        ]
        decided = self.aborted or self.ledger.decision != Decision()
        # After its pivot, neither silence nor a later failure could undo it.
        if self.keep_open is None or decided or not effects or any(entry.pivots for entry in effects):
            return None
        return datetime.now(UTC) + self.keep_open

    def saga(self, saga_id: str) -> RemoteSaga:
        """A handle to a saga of the same application."""
        return RemoteSaga(self.engine, saga_id, OpenTransaction(lease=self._lease))

    def join(self, inner: Terms) -> None:
        """Take on the principal and policy of a nested block or middleware. Raises ``CountermandError``."""
        if inner.policy not in (None, self.terms.policy) and (self.terms.policy or self._tools):
            raise CountermandError("a saga has one policy: pass it to the outermost transaction() or middleware()")
        outer = self.terms
        if (
            all(isinstance(terms.principal, Principal) for terms in (outer, inner))
            and outer.principal != inner.principal
        ):
            raise CountermandError(
                f"a saga has one principal, but got both {outer.principal!r} and {inner.principal!r}"
            )
        self.terms = replace(outer, principal=outer.principal or inner.principal, policy=outer.policy or inner.policy)

    def check_open(self) -> None:
        """Raise why the saga takes no further steps, if so."""
        if self.ended is not None and self.ended.report.state is not SagaState.COMMITTED:
            raise SagaRolledBack(self.ended.report) from self.failure
        if isinstance(self.failure, Exception):
            raise self.failure

    def prepare(self, definition: Definition) -> None:
        """Before each step: check that it could be undone, and settle how the saga runs."""
        tool, policy = definition.tool, self.terms.policy or Policy()
        if self.closed:
            raise NoTransaction(tool.name)
        if self.takes_no_effects and tool.effect is not Effect.READ:
            raise CountermandError(f"tool {tool.name!r} was not called: {self.takes_no_effects}")
        if self._tools.setdefault(tool.name, tool) is not tool and catalog.tools().get(tool.name) is not tool:
            raise ToolDeclarationError(f"two different tools of one saga are named {tool.name!r}: declare it once")
        if definition.on_worker and has_lifespan(tool) and self.engine.tools.get(tool.name) is not tool:
            raise ToolDeclarationError(f"tool {tool.name!r} needs a lifespan: pass its toolset to Countermand(...)")
        if self.keep_open and not (self.on_rollback or self.started):
            raise CountermandError(
                "keep_open needs a graph with a checkpointer and a thread_id, to find the saga again"
            )
        if unknown := policy.ruled_tools - catalog.names():
            raise ToolDeclarationError(f"the policy has a rule for {min(unknown)!r}, which is not a declared tool")
        principal = self.apply_terms()
        if definition.needs_principal and principal == ANONYMOUS:
            raise ToolDeclarationError(
                f"tool {tool.name!r}: it asks for the principal: pass one to middleware() or transaction()"
            )

    def apply_terms(self) -> Principal:
        """Within a call, where LangGraph's runtime is known: settle how the saga runs, and return for whom."""
        source, policy = self.terms.principal, self.terms.policy or Policy()
        principal = source(get_runtime()) if callable(source) else source or self.remote.start.principal
        if not self.started:
            self.remote.start = OpenTransaction(
                lease=self._lease, policy=policy, principal=principal, earlier=self.earlier
            )
        self.check_principal(principal)
        return principal

    def check_principal(self, principal: Principal) -> None:
        """Raise ``CountermandError`` if the saga runs for someone else."""
        if principal != self.remote.start.principal:
            raise CountermandError(f"saga {self.remote.id} belongs to another principal than {principal}")

    async def save(self, mode: Mode, *, pause: bool = False) -> None:
        """Send the ledger to the saga; with ``pause``, that then waits to be resumed."""
        if pause and not self.started and (self.ledger.refused() or self.reads.read_untrusted):
            # Only the saga can tell the run that resumes this one.
            self.started = True
            await mode.wait(self.engine.submit(self.remote.begin()))
        if self.started:
            message = Pause(
                notes=self.ledger.changes(), deadline=self._resume_within if pause else None, seen=self.reads.state()
            )
            await mode.wait(self.engine.submit(self.remote.pause(message)))

    async def finish(self, error: BaseException | None, mode: Mode) -> SagaReport | None:
        """Commit, roll back or pause, after a run or block that ended with ``error``.

        Returns:
            The report, if it did not commit; None if it did, is paused, or has no step.

        Raises:
            TemporalUnreachable: Only without an ``error``, which the caller raises anyway.
        """
        if error is None and self.failure is None and self.ended is None and self.ledger.paused and not self.running:
            await self.save(mode, pause=True)
            return None
        self.closed = True
        cause = self._why_not_commit(error or self.failure)
        if cause is None and self.ended is None and await self._stays_open(mode):
            return None
        if self.started and self.ended is None:
            try:
                self.ended = await mode.wait(self.engine.submit(self.remote.end(cause)))
            except CountermandError as problem:
                if error is None:
                    raise
                error.add_note(str(problem))
                self.unknown_end = problem
        if self.ended is None:
            return self._without_saga(cause) if error is None else None
        report = self.ended.report
        if report.state is SagaState.COMMITTED:
            for refusal in self.ledger.refusals():
                logger.warning("saga %s committed without a call that was refused: %s", report.id, masked(refusal))
            return None
        await self._tell_threads(report, mode)
        return report

    async def _tell_threads(self, report: SagaReport, mode: Mode) -> None:
        for tell in self.on_rollback.values():
            try:
                await tell(report, mode)
            except Exception as problem:  # noqa: BLE001 - its checkpointer may be closed by now
                logger.info("the thread of saga %s learns of the rollback in its next run: %r", report.id, problem)

    async def _stays_open(self, mode: Mode) -> bool:
        if (deadline := self.next_deadline()) and await mode.wait(self.engine.submit(self.remote.is_open())):
            pause = Pause(
                notes=self.ledger.changes(), deadline=self.keep_open, seen=self.reads.state(), for_message=True
            )
            await mode.wait(self.engine.submit(self.remote.pause(pause)))
            self.open_until = deadline
        return self.open_until is not None

    def _without_saga(self, cause: Cause | None) -> SagaReport | None:
        """The end of a run that raised nothing, and of whose calls none has reached Temporal."""
        if self.failure is not None:
            raise self.failure
        if self.started:
            raise CountermandError(f"Temporal no longer has saga {self.remote.id}: check its effects by hand")
        if cause is None or not self.ledger.entries:
            return None
        return SagaReport(id=self.remote.id, state=SagaState.COMPENSATED, cause=cause)

    def _why_not_commit(self, error: BaseException | None) -> Cause | None:
        if isinstance(error, Exception):
            return Cause(kind=CauseKind.ABORTED, message=masked(f"{type(error).__name__}: {as_one_line(error)}"))
        if error is not None or self.running or self.ledger.is_midway():
            return Cause(kind=CauseKind.CANCELLED, message="the run was stopped before its end")
        if reason := self.ledger.decision.abort_reason or self.aborted:
            return Cause(kind=CauseKind.ABORTED, message=masked(reason))
        if forgotten := self.ledger.forgotten():
            message = f"the part of the run that called {forgotten[0].tool} failed, or was repeated without that call"
            return Cause(kind=CauseKind.NOT_COMMITTED, message=message)
        if self.terms.on_refusal != "continue" and (refused := self.ledger.refused()):
            return Cause(kind=CauseKind.REFUSED, message=refused[0].refusal or f"{refused[0].tool} was refused")
        return None
