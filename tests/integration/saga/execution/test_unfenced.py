"""Providers that accept a late call after its undo: the executor checks again when no attempt can still run."""

from dataclasses import replace

import pytest
from temporalio.exceptions import ApplicationError
from temporalio.testing import ActivityEnvironment

from countermand import SagaState
from countermand.saga.execution.activities import activities_of
from countermand.saga.execution.activity_context import HEARTBEAT_INTERVAL
from countermand.saga.model.activity_inputs import UNAVAILABLE, StepInput
from tests.support.keys import step_context
from tests.support.providers.faulty_tools import hold_stock
from tests.support.providers.unfenced_tools import hold_unfenced
from tests.support.sagas.runner import SagaRunner, call


async def test_a_call_that_lands_after_its_timeout_is_found_by_the_second_check(runner: SagaRunner) -> None:
    await runner.world.fault("inventory.reserve", "slow", nth=1, delay_s=1.5)

    finished = await runner.run(call(hold_unfenced.name), call("hold_money"))

    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [1]


async def test_a_cancelled_call_that_lands_after_its_undo_is_undone_again(runner: SagaRunner) -> None:
    fault = await runner.world.fault("inventory.reserve", "slow", nth=1, delay_s=0.9)

    finished = await runner.run((call(hold_unfenced.name), call("hold_money")), cancel_at=("2 do ends",))

    assert await runner.world.fired(fault) == 1
    assert finished.report.state is SagaState.COMPENSATED
    assert finished.undone == [2, 1]


async def test_an_attempt_ends_at_its_timeout_without_waiting_for_a_heartbeat() -> None:
    there = ActivityEnvironment()
    there.info = replace(there.info, start_to_close_timeout=HEARTBEAT_INTERVAL / 10)
    forward, *_ = activities_of([hold_stock]).values()
    given = StepInput(call=step_context("saga-late"), args={"forward": ["hangs_before"]})

    with pytest.raises(ApplicationError, match="no answer within") as caught:
        await there.run(forward, given)

    assert caught.value.type == UNAVAILABLE
