"""The transactions of one MCP client, seen from the gateway's MCP server."""

import asyncio
from itertools import count

import structlog
from temporalio.client import Client
from temporalio.service import RPCError

from countermand.saga.driven.client import DrivenTransaction
from countermand.saga.driven.messages import CallRequest, Ended, OpenTransaction, Reply
from countermand.saga.model.types import SagaReport, SagaState
from countermand.saga.policy.session import SessionState
from countermand.servers.gateway.transaction import GatewaySaga

_SINGLE_CALLS = 8
"""Concurrent calls of one client outside of a transaction."""

log = structlog.get_logger()


class Transactions:
    """One client's transactions, which are one session for the policy; at most one is ``open``.

    Args:
        temporal: Connected with ``CountermandPlugin``.
        start: How each transaction runs.
        task_queue: The queue of the gateway's worker.
        prefix: Unique to the client; the ids of its sagas begin with it.
    """

    def __init__(self, temporal: Client, start: OpenTransaction, *, task_queue: str, prefix: str) -> None:
        self.open: DrivenTransaction | None = None
        self.session = SessionState()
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
            self.open = transaction
        return transaction.id

    async def call(self, request: CallRequest) -> Reply:
        """Run a call in the open transaction; without one, the call is a transaction of its own."""
        if self.open is None:
            async with self._slots:
                return await self._call(self.open or self._next(single=True), request)
        return await self._call(self.open, request)

    def note(self, ended: Ended | None) -> None:
        """Continue the session after a transaction, if it has ended."""
        if ended is not None:
            self.session = self.session.merged(ended.session)
            if self.open is not None and self.open.id == ended.report.id:
                self.open = None

    async def close(self) -> None:
        """The client is gone: roll back what it left open, or hold it, as configured."""
        transaction, self.open = self.open, None
        if transaction is not None:
            try:
                await transaction.disconnect()
            except RPCError as error:
                # The worker notices it too.
                log.info("not signalled", saga=transaction.id, error=error.message)

    async def _call(self, transaction: DrivenTransaction, request: CallRequest) -> Reply:
        reply = await transaction.call(request)
        self.session = self.session.merged(SessionState(tainted=reply.tainted))
        self.note(reply.ended)
        return reply

    def _next(self, *, single: bool) -> DrivenTransaction:
        start = self._start.model_copy(update={"single": single, "earlier": self.session})
        saga_id = f"{self._prefix}.{next(self._sagas)}"
        return DrivenTransaction(self._temporal, saga_id, start, task_queue=self._task_queue, workflow=GatewaySaga)


def describe(report: SagaReport, *, wanted: bool = True) -> str:
    """How a transaction ended, in words; ``wanted`` is whether the client asked for this end."""
    cause = f" ({report.cause.message})" if report.cause else ""
    if report.state is SagaState.COMMITTED:
        why = (
            ""
            if wanted or report.cause is None
            else " It could not be undone any more, because it contains a call that can't be undone."
        )
        return f"The transaction is committed.{why}"
    if report.state is SagaState.COMPENSATED:
        steps = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
        undone = [f"{step.tool} (step {step.no})" for step in steps]
        what = f" Undone, in this order: {', '.join(undone)}." if undone else " Nothing had been changed."
        return f"The transaction was rolled back{cause}.{what}"
    left = "; ".join(residual.message for residual in report.residuals)
    if report.state is SagaState.COMPENSATING:
        return f"The transaction is being rolled back{cause}. Still under way: {left}."
    return f"The transaction ended{cause}, and an operator must decide what remains: {left}."
