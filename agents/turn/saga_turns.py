"""The turns of one saga: it answers each message, and may wait for the next."""

import asyncio
from contextlib import suppress
from datetime import timedelta

from pydantic import BaseModel
from temporalio import workflow
from temporalio.exceptions import FailureError

from countermand.agents.turn.request import TurnInput
from countermand.saga.execution.executor import Executor
from countermand.saga.execution.residuals import SETTLED
from countermand.saga.execution.uninterrupted import uninterrupted
from countermand.saga.model.errors import SagaFailed
from countermand.saga.model.reports import Cause, CauseKind
from countermand.saga.model.wording import as_time

NEXT_MESSAGE = "countermand.next_message"
"""The signal to an open saga: its next turn, or None to find out whether its workflow still runs."""

ANSWERED = "countermand.answered"
"""The signal to a relayed turn: its result, or None if that is the result of its saga's workflow."""


class SagaTurns:
    """The saga's side of ``RelayedTurn``, for teams and for graphs."""

    def __init__(self, saga: Executor, first: TurnInput) -> None:
        self.current = self._latest = first
        self._saga, self._answered = saga, False
        workflow.set_signal_handler(NEXT_MESSAGE, self._receive)

    def _receive(self, turn: TurnInput | None) -> None:
        if turn is not None and turn.turn > self._latest.turn:
            self._latest = turn

    def admit(self) -> None:
        """Record the current message. Raises ``SagaFailed`` if it is not from the saga's user."""
        if self.current.principal != self._saga.principal:
            raise SagaFailed(Cause(kind=CauseKind.POLICY, message="another user continued the conversation"))
        if self.current.principal.user is not None:
            self._saga.journal.record_message(self.current.text, by=self.current.principal.user)

    async def advance(self, result: BaseModel, within: timedelta) -> None:
        """Answer the current turn, and wait for the next. Raises ``SagaFailed`` if none comes."""
        deadline, self._answered = workflow.now() + within, True
        await self._answer(result)
        self._saga.check_open()
        try:
            await workflow.wait_condition(
                lambda: self._latest is not self.current, timeout=within, timeout_summary="the next message"
            )
        except TimeoutError:
            raise SagaFailed(Cause(kind=CauseKind.EXPIRED, message=f"no reply came by {as_time(deadline)}")) from None
        self.current, self._answered = self._latest, False

    async def close(self) -> None:
        """Report the saga's end to the turn that waits, and to the conversation if its last turn was answered."""
        if self._answered:
            await _signal(self.current.session, SETTLED, self._saga.report())
        await self._answer(None)

    async def _answer(self, result: BaseModel | None) -> None:
        await _signal(self._latest.relay.turn if self._latest.relay else None, ANSWERED, result)


async def _signal(workflow_id: str | None, name: str, value: object) -> None:
    if workflow_id is not None:
        # It may have ended.
        with suppress(FailureError):
            await uninterrupted(
                asyncio.create_task(workflow.get_external_workflow_handle(workflow_id).signal(name, value))
            )
