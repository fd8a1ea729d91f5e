# /// script
# requires-python = ">=3.14"
# dependencies = ["agent-saga==2.3.11"]
# [tool.uv]
# exclude-newer = "2026-12-17T00:00:00Z" # pins what these depend on
# ///
# pyright: basic
# pyright: reportMissingImports=false
"""agent-saga: a scope with a write-ahead log, and the recovery daemon for sagas whose process died."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import providers
from agent_saga import ActionSemantics, RetryPolicy, SagaAborted, saga_scope, tool
from agent_saga.inverses import call_with
from agent_saga.recovery import RecoveryDaemon, Resolution
from agent_saga.registry import compensator
from agent_saga.wal import FileWAL

RETRIES = RetryPolicy(
    max_retries=providers.ATTEMPTS - 1,
    base_delay=providers.FIRST_DELAY_S,
    exclude_exceptions=[providers.Refused],
)


@compensator("order.undo")
def undo_step(step: str, order: str) -> None:
    """Undo a step's call. Found by its name when the daemon runs it."""
    providers.undo(step, order)


class ScopeDesk:
    """Runs a saga for each order."""

    def __init__(self, log: FileWAL) -> None:
        self._log = log
        self._placing: dict[str, asyncio.Task[None]] = {}

    async def place(self, order: str) -> bool:
        """Run the saga in a task of its own, which can be cancelled."""
        self._placing[order] = asyncio.create_task(self._place(order))
        try:
            with suppress(asyncio.CancelledError):
                await self._placing[order]
        except SagaAborted as aborted:
            return not aborted.report.clean
        return False

    async def _place(self, order: str) -> None:
        async with saga_scope(name=order, wal=self._log):
            for step in providers.STEPS:
                # With arguments that are known before the call, the undo also works if the outcome is unknown.
                inverse = call_with(undo_step, step=step, order=order)
                called = tool(step, semantics=ActionSemantics.COMPENSABLE, compensate=inverse, retry_policy=RETRIES)
                await called(providers.call)(step=step, order=order)

    async def cancel(self, order: str) -> None:
        """Cancel the task."""
        self._placing[order].cancel()

    async def recover(self, _order: str) -> bool:
        """Run the daemon until no saga waits for the lease of its lost process."""
        daemon = RecoveryDaemon(self._log.path)
        waiting = {Resolution.SKIPPED_ACTIVE, Resolution.SKIPPED_CLAIMED}
        while waiting & (resolutions := {outcome.resolution for outcome in await daemon.recover_all()}):  # noqa: ASYNC110 - leases expire without an event
            await asyncio.sleep(1)
        return Resolution.NEEDS_HUMAN in resolutions


@asynccontextmanager
async def open_desk(folder: Path) -> AsyncGenerator[ScopeDesk]:
    """Open the log."""
    log = FileWAL(folder / "saga.wal")
    await log.start()
    yield ScopeDesk(log)
    await log.close()
