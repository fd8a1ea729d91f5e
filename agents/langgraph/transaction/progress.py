"""Shows a saga's recoveries and undos in its run's ``custom`` stream, while the run waits for them.

A request to the saga returns only when these are over, which can take minutes. So the saga is polled meanwhile.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

from countermand.saga.client.loop_bridge import WaitingCaller
from countermand.saga.model.backoff import Backoff
from countermand.saga.model.errors import CountermandError
from countermand.saga.model.reports import PendingStep, SagaReport, SagaState

_POLL_BACKOFF = Backoff(0.2, 1)
"""Seconds between two queries of the saga."""


class SagaProgress:
    """Sends one event for each recovery and each undo. It does nothing unless it is enabled.

    Args:
        read_report: Queries the saga's current report.
    """

    def __init__(self, read_report: Callable[[], Awaitable[SagaReport]]) -> None:
        self._read_report = read_report
        self._is_enabled = False
        self._shown_recoveries: set[PendingStep] = set()
        self._shown_undos: set[int] = set()

    def enable(self) -> None:
        """Start to send events, because somebody reads the stream."""
        self._is_enabled = True

    async def show_during[T](
        self, request: Awaitable[T], caller: WaitingCaller, *, is_delayed: Callable[[], bool]
    ) -> T:
        """Wait for a request to the saga, and poll the saga whenever that request ``is_delayed``."""
        if not self._is_enabled:
            return await request
        polling = asyncio.create_task(self._poll(caller, is_delayed))
        try:
            return await request
        finally:
            polling.cancel()

    def show_undos(self, report: SagaReport, caller: WaitingCaller) -> None:
        """Send an event for each finished undo that was not shown yet, in the order of the undos."""
        if not self._is_enabled:
            return
        for step in sorted(report.steps, key=lambda step: step.undo_no or 0):
            if step.was_undone and step.no not in self._shown_undos:
                self._shown_undos.add(step.no)
                caller.send({"countermand": "undo", "saga": report.id, "tool": step.tool, "step": step.no})

    async def _poll(self, caller: WaitingCaller, is_delayed: Callable[[], bool]) -> None:
        polls = 0
        while True:
            await asyncio.sleep(_POLL_BACKOFF.after_retries(polls).total_seconds())
            if not is_delayed():
                continue
            with suppress(CountermandError):  # In an outage, the request itself raises.
                report = await self._read_report()
                self._show_recoveries(report, caller)
                self.show_undos(report, caller)
                polls = 0 if report.state is SagaState.COMPENSATING else polls + 1

    def _show_recoveries(self, report: SagaReport, caller: WaitingCaller) -> None:
        """Send an event for each call that has begun to wait for a fault to pass."""
        for pending in report.pending:
            if pending.is_recovery and pending not in self._shown_recoveries:
                self._shown_recoveries.add(pending)
                caller.send({"countermand": "pending", "saga": report.id, "pending": pending.model_dump(mode="json")})
