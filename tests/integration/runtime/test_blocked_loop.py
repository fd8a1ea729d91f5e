"""A tool that blocks the worker's event loop for longer than a heartbeat may take."""

import asyncio
import threading

import pytest
from temporalio.client import Client

from countermand import Call, FrozenModel, SagaState, StepContext, UndoResult, compensable
from countermand.saga.model.default_timeouts import HEARTBEAT_TIMEOUT
from order_desk.testing import WorldUnderTest
from tests.support.declarations import RAISES
from tests.support.plans import PlannedStep
from tests.support.served_tools import served


async def test_it_is_named_in_the_log_and_costs_no_saga_an_attempt(
    temporal_local: Client, world: WorldUnderTest, caplog: pytest.LogCaptureFixture
) -> None:
    waiting, unblocked, attempts = asyncio.Event(), asyncio.Event(), list[int]()

    async def undo(_call: Call) -> UndoResult:
        return UndoResult(effective=True)

    @compensable(undo=undo, undo_by="key", idempotent=True, **RAISES).on_worker
    async def healthy(call: StepContext) -> FrozenModel:
        """Wait for the other tool."""
        attempts.append(call.attempt)
        waiting.set()
        await unblocked.wait()
        return FrozenModel()

    @compensable(undo=undo, undo_by="fenced_key", idempotent=True, **RAISES).on_worker
    async def legacy_sdk(call: StepContext) -> FrozenModel:
        """Call a blocking library."""
        attempts.append(call.attempt)
        await waiting.wait()
        threading.Event().wait(HEARTBEAT_TIMEOUT.total_seconds() + 2)
        unblocked.set()
        return FrozenModel()

    async with served(temporal_local, world, healthy, legacy_sdk) as env:
        reports = await asyncio.gather(*(env.run_plan(PlannedStep(tool=name)) for name in ("healthy", "legacy_sdk")))

    assert ([report.state for report in reports], attempts) == ([SagaState.COMMITTED] * 2, [1, 1])
    assert "legacy_sdk blocks the worker's event loop" in caplog.text
