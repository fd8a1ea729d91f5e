"""The transactions of one MCP client, seen from the gateway's MCP server."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from itertools import count

import structlog
from temporalio.client import Client
from temporalio.service import RPCError

from countermand.saga.driven.client import DrivenTransaction
from countermand.saga.driven.messages import CallRequest, Ended, OpenTransaction, Reply
from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.reports import SagaReport, SagaState
from countermand.saga.model.types import Effect
from countermand.saga.model.wording import counted
from countermand.saga.policy.session import SessionState
from countermand.saga.recovery.revoke import revoke
from countermand.saga.recovery.sagas import read_report
from countermand.servers.gateway.rules import ToolRule
from countermand.servers.gateway.transaction import GatewaySaga

_SINGLE_CALLS = 8
"""Concurrent calls of one client outside of a transaction."""

MAX_UNDO_LAST = 100
"""Calls outside of a transaction that a client can undo."""

_LONGEST_PAUSE = 10
"""Seconds between two looks at why a call waits."""

ReportWait = Callable[[str], Awaitable[None]]

log = structlog.get_logger()


class Transactions:
    """One client's transactions, which are one session for the policy; at most one is ``open``.

    Args:
        temporal: Knows the gateway's tools.
        start: How each transaction runs.
        task_queue: The queue of the gateway's worker.
        prefix: Unique to the client; the ids of its sagas begin with it.

    Attributes:
        open: The transaction that the client has begun and not yet ended.
        failed: Its report, if it has ended by itself. Like PostgreSQL, it then refuses calls until the client ends it.
        overwriting: Held from reading what a call overwrites until it has run.
    """

    def __init__(self, temporal: Client, start: OpenTransaction, *, task_queue: str, prefix: str) -> None:
        self.open: DrivenTransaction | None = None
        self.failed: SagaReport | None = None
        self.overwriting = asyncio.Lock()
        self.policy, self.session = start.policy, SessionState()
        self._undoable: list[str] = []
        self._temporal, self._start, self._task_queue, self._prefix = temporal, start, task_queue, prefix
        self._sagas, self._requests = count(1), count(1)
        # To keep the session's limit, each transaction must know what the one before it spent.
        self._slots = asyncio.Semaphore(1 if start.policy.limits.session.is_set else _SINGLE_CALLS)

    def next_request(self) -> str:
        """An id for a request."""
        return f"{self._prefix}.r{next(self._requests)}"

    async def begin(self) -> str:
        """Open a transaction and return its saga id."""
        async with self._slots:
            transaction = self._next(single=False)
            await transaction.begin()
            self.open, self.failed = transaction, None
        return transaction.id

    async def call(
        self, transaction: DrivenTransaction | None, request: CallRequest, rule: ToolRule, report_wait: ReportWait
    ) -> Reply:
        """Run a call in the transaction that was open when it arrived; without one, it is a transaction of its own."""
        async with self._slots if transaction is None else nullcontext():
            single = transaction is None and self.open is None
            transaction = transaction or self.open or self._next(single=True)
            reporting = asyncio.create_task(self._report_waits(transaction.id, report_wait))
            try:
                reply = await transaction.call(request)
            finally:
                reporting.cancel()
            self.session = self.session.merged(reply.read)
            self.note(reply.ended)
        if single and reply.result is not None and rule.effect is not Effect.READ:
            self._undoable = [*self._undoable[1 - MAX_UNDO_LAST :], transaction.id] if rule.has_undo else []
        return reply

    async def end(self, transaction: DrivenTransaction, *, commit: bool, reason: str = "") -> SagaReport:
        """End the open transaction."""
        ended = await transaction.end(commit=commit, reason=reason)
        self.note(ended)
        if self.open is transaction:
            self.open = self.failed = None
        if ended.report.state is not SagaState.COMPENSATED:
            self._undoable = []
        return ended.report

    async def undo_last(self, calls: int) -> list[SagaReport]:
        """Revoke the last calls that were made outside a transaction, the newest first, up to the first failure.

        Raises:
            ToolRefused: Fewer calls can be undone.
        """
        reports: list[SagaReport] = []
        async with self.overwriting:
            if calls > len(self._undoable):
                raise ToolRefused(
                    f"{counted(len(self._undoable), 'call')} can be undone: a commit, or a call that can't be undone, "
                    "makes the calls before it final"
                )
            for saga_id in reversed(self._undoable[-calls:]):
                # Its reply arrives just before its workflow closes.
                await self._temporal.get_workflow_handle(saga_id).result()
                revoked = await revoke(
                    self._temporal, saga_id, by=self._prefix, actor="user", reason="undone by the client"
                )
                reports.append(revoked)
                if revoked.state is not SagaState.COMPENSATED:
                    break
                self._undoable = [other for other in self._undoable if other != saga_id]
        return reports

    def note(self, ended: Ended | None) -> None:
        """Continue the session after a transaction, if it has ended."""
        if ended is not None:
            self.session = self.session.merged(ended.session)
            if self.open is not None and self.open.id == ended.report.id:
                self.failed = ended.report

    async def close(self) -> None:
        """The client is gone: roll back what it left open, or hold it, as configured."""
        transaction, self.open = self.open, None
        if transaction is not None:
            try:
                await transaction.disconnect()
            except RPCError as error:
                # The worker notices it too.
                log.info("not signalled", saga=transaction.id, error=error.message)

    async def _report_waits(self, saga_id: str, report_wait: ReportWait) -> None:
        """Report why a call takes long, whenever that changes."""
        reported = ""
        for seconds in count(1):
            await asyncio.sleep(min(seconds, _LONGEST_PAUSE))
            report = await read_report(self._temporal, saga_id)
            if report and (reasons := "\n".join(waits_of(report))) not in {"", reported}:
                reported = reasons
                await report_wait(reasons)

    def _next(self, *, single: bool) -> DrivenTransaction:
        start = self._start.model_copy(update={"single": single, "earlier": self.session})
        saga_id = f"{self._prefix}.{next(self._sagas)}"
        return DrivenTransaction(self._temporal, saga_id, start, task_queue=self._task_queue, workflow=GatewaySaga)


def waits_of(report: SagaReport) -> list[str]:
    """What a transaction waits for, in words."""
    approvals = (
        f"{approval.tool} waits for a person to approve it: countermand approvals grant {approval.id}"
        for approval in report.approvals
    )
    return [*approvals, *(str(wait.redacted()) for wait in report.lock_waits)]


def describe(report: SagaReport) -> str:
    """How a transaction ended, in words."""
    cause = f" ({report.cause.message})" if report.cause else ""
    if report.state is SagaState.COMMITTED:
        return "The transaction is committed."
    if report.state is SagaState.COMPENSATED:
        steps = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
        undone = [f"{step.tool} (step {step.no})" for step in steps]
        what = f" Undone, in this order: {', '.join(undone)}." if undone else " Nothing had been changed."
        return f"The transaction was rolled back{cause}.{what}"
    left = "; ".join(residual.message for residual in report.residuals)
    if report.state is SagaState.COMPENSATING:
        return f"The transaction is being rolled back{cause}. Still under way: {left}."
    return f"The transaction ended{cause}, and an operator must decide what remains: {left}."
