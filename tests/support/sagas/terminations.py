"""Terminate an order, and wait for its recovery."""

import pytest
from temporalio.client import WorkflowFailureError, WorkflowHandle

from countermand import SagaReport
from countermand.testing.servers import until
from tests.support.plans import PlannedSaga
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN
from tests.support.sagas.segments import rolled_back

Handle = WorkflowHandle[PlannedSaga, SagaReport]


async def terminated_at(env: DemoEnv, operation: str, *, effect: str = "before") -> Handle:
    """An order whose workflow was terminated while it waited for a hanging operation."""
    fault = await env.world.fault(operation, "hang", effect=effect)
    handle = await env.start_plan(*ORDER_PLAN)
    await until(lambda: env.world.fired(fault))
    await handle.terminate("by mistake")
    with pytest.raises(WorkflowFailureError):
        await handle.result()
    await env.world.clear_faults()
    return handle


async def recovered(env: DemoEnv, saga_id: str) -> SagaReport:
    return await rolled_back(env.client, saga_id)
