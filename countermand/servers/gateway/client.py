"""The transactions of one MCP client, seen from the gateway's MCP server."""

import asyncio
from collections.abc import Coroutine
from datetime import timedelta

import structlog
from temporalio.client import (
    Client,
    WithStartWorkflowOperation,
    WorkflowHandle,
    WorkflowUpdateRPCTimeoutOrCancelledError,
)
from temporalio.common import WorkflowIDConflictPolicy
from temporalio.service import RPCError, RPCStatusCode

from countermand.saga.model.types import SagaOptions, SagaReport, SagaState
from countermand.servers.gateway.config import GatewayConfig
from countermand.servers.gateway.transaction import (
    CallReply,
    CallRequest,
    EndRequest,
    GatewaySaga,
    OpenTransaction,
    UndoRequest,
)

_IN_FLIGHT = 8
"""Concurrent calls of one client; Temporal accepts ten updates at a time."""

_QUERY_TIMEOUT = timedelta(seconds=10)

log = structlog.get_logger()


class Transactions:
    """One client's transactions; at most one is open.

    Args:
        temporal: Connected with ``CountermandPlugin``.
        config: The gateway's configuration.
        task_queue: The queue of the gateway's worker.
        prefix: Unique to the client; the ids of its sagas begin with it.
        program: The name of the client's program, if known.
        options: How its sagas run.
    """

    def __init__(
        self,
        temporal: Client,
        config: GatewayConfig,
        *,
        task_queue: str,
        prefix: str,
        program: str | None,
        options: SagaOptions,
    ) -> None:
        self.saga_id: str | None = None
        self._temporal, self._config, self._task_queue = temporal, config, task_queue
        self._prefix, self._program, self._options = prefix, program, options
        self._count = self._requests = 0
        self._slots = asyncio.Semaphore(_IN_FLIGHT)

    def next_request(self) -> str:
        """An id for a request."""
        self._requests += 1
        return f"{self._prefix}.r{self._requests}"

    async def begin(self) -> str:
        """Open a transaction and return its saga id."""
        saga_id = self._next_id()
        await self._temporal.start_workflow(
            GatewaySaga.run, self._transaction(single=False), id=saga_id, task_queue=self._task_queue
        )
        self.saga_id = saga_id
        return saga_id

    async def call(self, request: CallRequest) -> CallReply:
        """Run a call in the open transaction; without one, the call is a transaction of its own.

        Cancelling this undoes the call.
        """
        saga_id = self.saga_id
        alone = self._next_id() if saga_id is None else None
        async with self._slots:
            try:
                if alone is not None:
                    return await self._call_alone(alone, request)
                reply = await self._handle(saga_id).execute_update(
                    "countermand.call", request, id=request.id, result_type=CallReply
                )
            except (asyncio.CancelledError, WorkflowUpdateRPCTimeoutOrCancelledError) as error:
                cancel = self._handle(saga_id or alone).signal(GatewaySaga.cancel_call, request.id)
                _in_background(cancel)
                # Temporal's client wraps the cancellation, which has to reach its sender unchanged.
                raise error.__cause__ or error from None
            except RPCError as error:
                reply = CallReply(error="the transaction has ended", report=await self._closed(saga_id, error))
        if reply.report is not None and self.saga_id == saga_id:
            self.saga_id = None
        return reply

    async def undo_to(self, step: int) -> CallReply:
        """Undo the steps after one."""
        saga_id = self.saga_id
        try:
            reply = await self._handle(saga_id).execute_update(
                "countermand.undo_to", UndoRequest(step=step), result_type=CallReply
            )
        except RPCError as error:
            reply = CallReply(error="the transaction has ended", report=await self._closed(saga_id, error))
        if reply.report is not None:
            self.saga_id = None
        return reply

    async def end(self, *, commit: bool, reason: str = "") -> SagaReport:
        """Commit the open transaction or roll it back, and return its report."""
        saga_id, request = self.saga_id, EndRequest(commit=commit, reason=reason)
        try:
            report = await self._handle(saga_id).execute_update("countermand.end", request, result_type=SagaReport)
        except RPCError as error:
            report = await self._closed(saga_id, error)
        self.saga_id = None
        return report

    async def status(self) -> SagaReport:
        """The report of the open transaction."""
        return await self._handle(self.saga_id).query(
            "countermand.status", result_type=SagaReport, rpc_timeout=_QUERY_TIMEOUT
        )

    async def close(self) -> None:
        """The client is gone: roll back what it left open, or hold it, as configured."""
        if self.saga_id is not None:
            saga_id, self.saga_id = self.saga_id, None
            try:
                await self._handle(saga_id).signal(GatewaySaga.disconnected)
            except RPCError as error:
                # The worker notices it too.
                log.info("not signalled", saga=saga_id, error=error.message)

    def _transaction(self, *, single: bool) -> OpenTransaction:
        config = self._config
        return OpenTransaction(
            idle=config.idle,
            hold=config.hold if config.on_disconnect == "hold" else None,
            approve_within=config.approve_within,
            client=self._program,
            single=single,
            options=self._options,
        )

    async def _call_alone(self, saga_id: str, request: CallRequest) -> CallReply:
        start = WithStartWorkflowOperation(
            GatewaySaga.run,
            self._transaction(single=True),
            id=saga_id,
            task_queue=self._task_queue,
            id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
        )
        return await self._temporal.execute_update_with_start_workflow(
            "countermand.call", request, start_workflow_operation=start, id=request.id, result_type=CallReply
        )

    async def _closed(self, saga_id: str | None, error: RPCError) -> SagaReport:
        """The report of a transaction that has ended by itself. Raises the error if that is not its reason."""
        if error.status is not RPCStatusCode.NOT_FOUND:
            raise error
        return await self._handle(saga_id).result()

    def _handle(self, saga_id: str | None) -> WorkflowHandle[GatewaySaga, SagaReport]:
        return self._temporal.get_workflow_handle_for(GatewaySaga.run, saga_id or "")

    def _next_id(self) -> str:
        self._count += 1
        return f"{self._prefix}.{self._count}"


def describe(report: SagaReport, *, wanted: bool = True) -> str:
    """How a transaction ended, in words; ``wanted`` is whether the client asked for this end."""
    cause = f" ({report.cause.message})" if report.cause else ""
    if report.state is SagaState.COMMITTED:
        why = "" if wanted else " It could not be undone any more, because it contains a call that can't be undone."
        return f"The transaction is committed.{why}"
    if report.state is SagaState.COMPENSATED:
        steps = sorted((step for step in report.steps if step.undo_no), key=lambda step: step.undo_no or 0)
        undone = [f"{step.tool} (step {step.no})" for step in steps]
        what = f" Undone, in this order: {', '.join(undone)}." if undone else " Nothing had been changed."
        return f"The transaction was rolled back{cause}.{what}"
    left = "; ".join(residual.message for residual in report.residuals)
    return f"The transaction ended{cause}, and an operator must decide what remains: {left}."


_background: set[asyncio.Task[None]] = set()


def _in_background(work: Coroutine[None, None, None]) -> None:
    task = asyncio.create_task(work)
    _background.add(task)
    task.add_done_callback(_background.discard)
