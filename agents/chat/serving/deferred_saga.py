"""Starts the saga of a chat turn only when the turn needs one."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import override

from opentelemetry import trace
from temporalio import activity
from temporalio.client import Client, WorkflowQueryRejectedError
from temporalio.common import Priority, QueryRejectCondition, WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, WorkflowAlreadyStartedError

from countermand.agents.chat.session_state import TurnRequest
from countermand.agents.chat.turn_io import TurnInput
from countermand.agents.chat.workflows.chat_session import ChatSession
from countermand.agents.chat.workflows.graph_turn import GraphTurn
from countermand.saga.client.engine import ClientEngine
from countermand.saga.client.saga_client import SagaClient
from countermand.saga.client.workflow_handle import SagaWorkflowHandle
from countermand.saga.history.temporal_queries import initial_state
from countermand.saga.model.reports import ReplacedCall, RollbackCause, SagaReport, SagaState
from countermand.saga.model.types import JsonObject
from countermand.saga.pipeline.spans import traceparent_of
from countermand.saga.workflows.messages import ApplicationSagaInput, ClientDecision, ModelDecision, TransactionResult


class DeferredSaga:
    """The saga that a chat turn may start. Create it in an activity of the turn's session.

    Attributes:
        is_needed: Whether its start was requested. The saga may exist then, even if that request has failed.
        has_stopped_run: Whether the first run was told to stop, because its turn was cancelled or taken over.
        model_calls: Those of a run that has committed without needing the saga.
    """

    def __init__(self, request: TurnRequest, turn: TurnInput) -> None:
        self.id = request.saga_id
        self.is_needed = False
        self.has_stopped_run = False
        self.model_calls: list[ModelDecision] = []
        self._request = request
        self._turn = turn.model_copy(
            update={
                "session_run": activity.info().workflow_run_id,
                "traceparent": traceparent_of(trace.get_current_span()),
            }
        )
        self._starting: asyncio.Task[None] | None = None

    async def start(self, client: Client) -> bool:
        """Start the saga's workflow. Returns False if it was started before."""
        turn = self._turn
        try:
            await client.start_workflow(
                GraphTurn.run,
                turn,
                id=self.id,
                task_queue=self._request.task_queue,
                id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
                search_attributes=initial_state(self.id, turn.options, turn.principal),
                priority=Priority(fairness_key=turn.principal.stored.tenant),
            )
        except WorkflowAlreadyStartedError:
            return False
        return True

    async def start_for_run(self, client: Client) -> None:
        """Start the saga once, before the first run's requests. Raises ``ApplicationError`` if the run has to stop."""
        self.is_needed = True
        self._starting = self._starting or asyncio.create_task(self._start_with_any_cancel(client))
        await asyncio.shield(self._starting)

    async def _start_with_any_cancel(self, client: Client) -> None:
        """Start the saga, and pass on a cancel that has come too early for it.

        A client first tells the session, and then cancels the saga. This takes the opposite order, so one of the two
        always finds the other.
        """
        if not await self.start(client):
            self.has_stopped_run = True
            raise ApplicationError("the saga has taken this turn over")
        session = client.get_workflow_handle(self._request.session)
        try:
            reason = await session.query(
                ChatSession.why_cancelled, self._request.turn, reject_condition=QueryRejectCondition.NOT_OPEN
            )
        except WorkflowQueryRejectedError:
            reason = "the conversation was closed"
        if reason:
            await client.get_workflow_handle(self.id).cancel(reason=reason)
            # Within one workflow task, Temporal would deliver a call before the cancel.
            self.has_stopped_run = True
            raise ApplicationError(f"the turn was cancelled: {reason}")


class DeferredSagaClient(SagaClient):
    """The client of a turn's first run. Any request starts the saga, except a commit that has nothing to commit."""

    def __init__(self, engine: ClientEngine, saga: DeferredSaga, start: ApplicationSagaInput) -> None:
        super().__init__(engine, saga.id, start)
        self._saga = saga

    @override
    async def end(
        self,
        cause: RollbackCause | None,
        answer: JsonObject | None = None,
        decisions: tuple[ClientDecision, ...] = (),
        replacements: tuple[ReplacedCall, ...] = (),
    ) -> TransactionResult | None:
        model_calls = [decision for decision in decisions if isinstance(decision, ModelDecision)]
        has_refusals = len(model_calls) < len(decisions)
        if self._saga.is_needed or cause or has_refusals:
            return await super().end(cause, answer, decisions, replacements)
        self._saga.model_calls = model_calls
        report = SagaReport(id=self.id, state=SagaState.COMMITTED)
        self.ended = TransactionResult(report=report, session=self.start.earlier)
        return self.ended

    @override
    async def _request[T](self, send: Callable[[SagaWorkflowHandle], Awaitable[T]]) -> T:
        async def start_and_send(workflow: SagaWorkflowHandle) -> T:
            if self.ended is None:
                await self._saga.start_for_run(await self._engine.client())
            return await send(workflow)

        return await super()._request(start_and_send)
