"""A workflow's saga: the order of its steps, a stop after its pivot, and a repeated request."""

import asyncio
from collections.abc import Mapping
from functools import partial

import pytest
from temporalio.common import WorkflowIDReusePolicy

from countermand import (
    FrozenModel,
    IdempotencyError,
    Principal,
    SagaReport,
    SagaState,
    Toolset,
    irreversible,
)
from countermand.saga.history.temporal_queries import initial_state, owner_in
from countermand.saga.idempotency.requests import IdempotentRequest, start_once
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing.servers import until
from tests.support.declarations import RAISES
from tests.support.plans import Plan, PlannedSaga, PlannedStep, execute_plan
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import CAPTURE, ORDER_PLAN
from tests.support.sagas.segments import newest_segment, rolled_back

FIRST = ORDER_PLAN[:3]


class Parcel(FrozenModel):
    """A parcel."""


@irreversible(approval="never", price="free", **RAISES)
async def ship_parcel() -> Parcel:
    """Ship a parcel."""
    return Parcel()


@irreversible(approval="always", price="free", **RAISES)
async def ship_valuables() -> Parcel:
    """Ship a parcel, once a person has approved it."""
    return Parcel()


SERVED = Toolset(ship_parcel, ship_valuables)


async def test_a_workflow_that_is_cancelled_after_its_pivot_reaches_its_end(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("inventory.quote", "slow", nth=2, delay_s=3)
    handle = await saga_env.start_plan(*ORDER_PLAN, ORDER_PLAN[0])
    await until(lambda: saga_env.world.fired(fault))
    await handle.cancel()
    report = await handle.result()

    assert report.state is SagaState.COMMITTED
    assert report.steps[-1].outcome == "done"


async def test_parallel_steps_are_numbered_in_the_order_of_the_plan(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("cloud.create_load_balancer", "slow", nth=1, delay_s=0.3)

    report = await saga_env.run_plan(*ORDER_PLAN[:5], PlannedStep(tool="capture_payment", args={"payment_id": "none"}))

    balancers = [step for step in report.steps if step.tool == "create_load_balancer"]
    assert [step.no for step in balancers] == [5, 6]
    assert [step.undo_no for step in balancers] == [2, 1]
    assert CAPTURE not in {step.no for step in report.steps}
    assert await saga_env.world.active_effects() == []


@pytest.mark.parametrize("terminated", [False, True])
async def test_a_plan_that_is_stopped_between_irreversible_steps_is_not_committed(
    saga_env: DemoEnv, terminated: bool
) -> None:
    plan = await saga_env.start_plan(PlannedStep(tool="ship_parcel"), PlannedStep(tool="ship_valuables"))

    async def waits_for_approval() -> bool:
        return bool((await plan.query("countermand.status", result_type=SagaReport)).approvals)

    await until(waits_for_approval)
    if terminated:
        await plan.terminate()
        assert await recover(saga_env.client, plan.id)
        report = await rolled_back(saga_env.client, plan.id)
    else:
        await plan.cancel()
        report = await plan.result()

    assert report.state is SagaState.NEEDS_ATTENTION
    assert [residual.tool for residual in report.residuals] == ["ship_parcel"]


async def test_a_second_plan_under_the_same_id_can_not_undo_the_first(saga_env: DemoEnv) -> None:
    first = await saga_env.run_plan(*FIRST[:2])
    failing = Plan(steps=(*FIRST[:2], PlannedStep(tool="reserve_stock", args={"quote_id": "no-such-quote"})))

    await saga_env.client.execute_workflow(PlannedSaga.run, failing, id=first.id, task_queue=saga_env.task_queue)

    assert len(await saga_env.world.active_effects()) == 1


async def test_a_plan_runs_once_for_its_key_and_principal(saga_env: DemoEnv) -> None:
    execute = partial(execute_plan, saga_env.client, idempotency_key=saga_env.new_id(), task_queue=saga_env.task_queue)
    plan = Plan(steps=FIRST[:2])

    first, *others = await asyncio.gather(*(execute(plan) for _ in range(3)))

    assert [*others, await execute(plan)] == [first] * 3
    assert len(await saga_env.world.active_effects()) == 1
    with pytest.raises(IdempotencyError):
        await execute(Plan(steps=FIRST[:1]))
    assert (await execute(Plan(steps=FIRST[:1], principal=Principal(user="grace")))).id != first.id


async def test_a_key_is_tried_again_after_a_rollback_but_not_after_a_revocation(saga_env: DemoEnv) -> None:
    execute = partial(execute_plan, saga_env.client, idempotency_key=saga_env.new_id(), task_queue=saga_env.task_queue)
    plan = Plan(steps=FIRST[:2])
    await saga_env.world.fault("inventory.reserve", "decline", times=1)

    failed, placed = await execute(plan), await execute(plan)
    await revoke(saga_env.client, placed.id, by="grace", actor="operator:grace", reason="sent back")
    repeat = await execute(plan)

    assert [failed.state, placed.state, repeat.state] == ["compensated", "committed", "compensated"]
    assert (repeat.id, await saga_env.world.active_effects()) == (placed.id, [])


async def test_a_key_is_tried_again_after_its_saga_was_terminated_before_its_first_step(saga_env: DemoEnv) -> None:
    client = saga_env.client
    plan = Plan(steps=(PlannedStep(tool="ship_valuables"),), principal=Principal(user="ada", tenant="acme"))
    request = IdempotentRequest(saga_env.new_id(), saga_env.task_queue, plan.principal, "ship")

    async def start(saga_id: str, memo: Mapping[str, str]) -> None:
        await client.start_workflow(
            PlannedSaga.run,
            plan,
            id=saga_id,
            task_queue=saga_env.task_queue,
            id_reuse_policy=WorkflowIDReusePolicy.REJECT_DUPLICATE,
            memo=memo,
            search_attributes=initial_state(saga_id, plan.options, plan.principal),
        )

    first = await start_once(client, request, start)
    await client.get_workflow_handle(first.saga_id).terminate()
    assert await recover(client, first.saga_id)
    recovery = await newest_segment(client, first.saga_id)
    assert (await recovery.result()).saga.state is SagaState.COMPENSATED
    second = await start_once(client, request, start)

    assert second.is_new
    assert owner_in((await recovery.describe()).typed_search_attributes) == plan.principal
    await client.get_workflow_handle(second.saga_id).cancel()
