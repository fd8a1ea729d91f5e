"""``RelayedTurn``: a turn whose saga may outlive it. Clients and the session treat it like any other turn.

Clients expect a turn's answer as the result of the workflow ``<session>/t<n>``. With ``keep_open``, the saga has to
continue after that answer, so it is another workflow, and the turn only passes the message and the answer along::

    s/t1    "Book a flight"    starts the saga s/s1, and returns "It costs 300 euros. Shall I pay?"
    s/t2    "Yes"              signals the saga s/s1, which commits, and returns the saga's result
"""

from contextlib import suppress
from datetime import timedelta
from typing import Any

from temporalio import workflow
from temporalio.common import WorkflowIDReusePolicy
from temporalio.exceptions import ApplicationError, FailureError, WorkflowAlreadyStartedError

from countermand.agents.chat.turn_io import (
    RelayedTurnIds,
    TurnInput,
    TurnResult,
    notice_for,
    result_of_turn,
)
from countermand.agents.chat.workflows.graph_turn import ANSWERED, NEXT_MESSAGE, start_saga
from countermand.saga.history.temporal_queries import owned_by
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT
from countermand.saga.model.workflow_helpers import cancel_workflow, uninterrupted, wait_until

_CHECK_BACKOFF = Backoff(5)
"""The pauses between checks that the saga was not terminated."""


@workflow.defn(name="RelayedTurn", sandboxed=False)
class RelayedTurn:
    """Hands a message to its saga, and returns the answer. Cancelling this workflow cancels the saga."""

    def __init__(self) -> None:
        # The last entry counts. None means that the saga has ended, and that its workflow's result is the answer.
        self._answers: list[TurnResult | None] = []

    @workflow.run
    async def run(self, request: TurnInput) -> TurnResult:
        """Pass the message to its saga and return the result. Raises ``ApplicationError`` if that was terminated."""
        if request.relay is None:
            raise ApplicationError("this turn names no saga", non_retryable=True)
        await uninterrupted(self._relay(request, request.relay))

        result = self._answers[-1]
        if result is None:
            # ``ChatClient.result`` shows this as "<turn> was terminated (with its saga <id>)".
            raise ApplicationError(f"with its saga {request.relay.saga}", non_retryable=True)
        if result.turn == request.turn:
            return result

        # The saga has ended before this message reached it.
        # Acting on "yes, book it" in a new saga would confirm what no longer exists.
        notice = await notice_for(request, result.saga, message_ignored=True)
        kept = result.model_dump(include={"session", "saga", "session_state", "thread"})
        return TurnResult(**kept, turn=request.turn, messages=[notice])

    @workflow.signal(name=ANSWERED)
    def answered(self, result: TurnResult | None) -> None:
        """Take the saga's answer."""
        self._answers.append(result)

    async def _relay(self, request: TurnInput, relay: RelayedTurnIds) -> None:
        """Hand the message over, and wait until ``_answers`` ends with the answer, or None for a terminated saga."""
        # A signal fails once the saga's workflow has closed.
        with suppress(FailureError):
            await _hand_over(request, relay)
            await self._await_answer(relay.saga)
        has_saga_ended = not self._answers or self._answers[-1] is None
        if has_saga_ended:
            ended = await workflow.execute_activity(
                result_of_turn,
                relay.saga,
                start_to_close_timeout=timedelta(hours=1),
                heartbeat_timeout=HEARTBEAT_TIMEOUT,
            )
            self._answers.append(ended)

    async def _await_answer(self, saga_id: str) -> None:
        """Wait for the saga's signal. If this turn is cancelled meanwhile, cancel the saga."""

        def is_over() -> bool:
            return bool(self._answers) or workflow.cancellation_reason() is not None

        checks = 0
        while not is_over():
            if not await wait_until(is_over, within=_CHECK_BACKOFF.after_retries(checks)):
                # A terminated saga never answers. This empty signal then raises ``FailureError``.
                await workflow.get_external_workflow_handle(saga_id).signal(NEXT_MESSAGE, None)
                checks += 1

        reason = workflow.cancellation_reason()
        if reason is not None:
            await cancel_workflow(saga_id, reason)
            # The answer is then the result of the cancelled saga.
            self._answers.append(None)


async def _hand_over(request: TurnInput, relay: RelayedTurnIds) -> None:
    """Signal the message to the open saga, or start the saga with it."""
    if relay.continues:
        await workflow.get_external_workflow_handle(relay.saga).signal(NEXT_MESSAGE, request)
        return
    # If this workflow was reset, its earlier run may have started the saga.
    with suppress(WorkflowAlreadyStartedError):
        await start_saga(request, relay.saga)


async def start_turn(turn: TurnInput, turn_id: str) -> workflow.ChildWorkflowHandle[Any, TurnResult]:
    """Start a turn as a child that outlives its parent. Raises ``WorkflowAlreadyStartedError`` for a used id."""
    if turn.relay is None:
        return await start_saga(turn, turn_id)
    return await workflow.start_child_workflow(
        RelayedTurn.run,
        turn,
        id=turn_id,
        id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
        parent_close_policy=workflow.ParentClosePolicy.ABANDON,
        search_attributes=owned_by(turn.options, turn.principal),
    )
