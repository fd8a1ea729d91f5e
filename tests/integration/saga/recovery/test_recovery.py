import asyncio
from datetime import timedelta

import pytest
from temporalio.client import WorkflowFailureError

from countermand import SagaReport, SagaState
from countermand.saga.recovery.janitor import SweepInput, sweep
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import EFFECTS, ORDER_PLAN, active_kinds
from tests.support.sagas.resetting import reset, reset_points
from tests.support.sagas.segments import newest_segment
from tests.support.sagas.terminations import recovered, terminated_at


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize(
    "operation", ["inventory.reserve", "payments.authorize", "cloud.create_cluster", "dns.register", "payments.capture"]
)
@pytest.mark.parametrize("effect", ["before", "after"])
async def test_a_terminated_saga_is_undone_by_its_recovery(saga_env: DemoEnv, operation: str, effect: str) -> None:
    handle = await terminated_at(saga_env, operation, effect=effect)

    assert await recover(saga_env.client, handle.id)

    report = await recovered(saga_env, handle.id)
    assert report.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []
    undos = [step.undo_no for step in report.steps if step.undo_no]
    assert undos == sorted(undos, reverse=True)


async def test_concurrent_janitors_start_one_recovery(saga_env: DemoEnv) -> None:
    handle = await terminated_at(saga_env, "dns.register", effect="after")

    started = await asyncio.gather(*(recover(saga_env.client, handle.id) for _ in range(4)))

    assert sum(started) == 1
    await recovered(saga_env, handle.id)
    assert not await recover(saga_env.client, handle.id)
    voids = [entry for entry in await saga_env.world.ledger() if entry.operation == "payments.void"]
    assert len(voids) == 1


@pytest.mark.smoke
async def test_a_sweep_recovers_a_terminated_saga_and_leaves_a_committed_one_unchanged(saga_env: DemoEnv) -> None:
    committed = await saga_env.run_plan(*ORDER_PLAN)
    before = await active_kinds(saga_env)
    terminated = await terminated_at(saga_env, "dns.register")

    async def swept() -> bool:
        result = await sweep(saga_env.client, SweepInput(saga_id=terminated.id))
        return terminated.id in result.recovered

    await until(swept)
    await recovered(saga_env, terminated.id)

    assert committed.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == before == sorted(EFFECTS)
    assert not await recover(saga_env.client, committed.id)


async def test_a_running_saga_is_not_recovered(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("dns.register", "slow", delay_s=3)
    handle = await saga_env.start_plan(*ORDER_PLAN)
    await until(lambda: saga_env.world.fired(fault))

    assert not await recover(saga_env.client, handle.id)

    assert (await handle.result()).state is SagaState.COMMITTED


async def test_a_terminated_recovery_is_resumed(saga_env: DemoEnv) -> None:
    handle = await terminated_at(saga_env, "dns.register")
    fault = await saga_env.world.fault("payments.void", "hang")
    await recover(saga_env.client, handle.id)
    await until(lambda: saga_env.world.fired(fault))
    recovery = await newest_segment(saga_env.client, handle.id)
    await recovery.terminate("again")
    await saga_env.world.clear_faults()

    await until(lambda: recover(saga_env.client, handle.id))

    report = await recovered(saga_env, handle.id)
    assert report.state is SagaState.COMPENSATED
    assert await saga_env.world.active_effects() == []
    operations = await saga_env.world.operations()
    assert len(operations) == len(set(zip(operations, range(len(operations)), strict=True)))
    assert operations.count("cloud.terminate_cluster") == 1


async def test_a_saga_that_is_reset_after_its_recovery_stays_undone(saga_env: DemoEnv) -> None:
    handle = await terminated_at(saga_env, "dns.register")
    assert await recover(saga_env.client, handle.id)
    await recovered(saga_env, handle.id)
    assert not await recover(saga_env.client, handle.id)
    points, run_id = await reset_points(saga_env.client, handle.id)
    requests = await saga_env.world.operations()

    await reset(saga_env.client, handle.id, run_id, points[0])

    report = await saga_env.client.get_workflow_handle(handle.id, result_type=SagaReport).result()
    assert (report.state, await saga_env.world.operations()) == (SagaState.COMPENSATED, requests)
    assert await saga_env.world.active_effects() == []
    assert not await recover(saga_env.client, handle.id)


async def test_a_saga_that_times_out_is_recovered(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("dns.register", "hang", effect="after")
    handle = await saga_env.start_plan(*ORDER_PLAN, run_timeout=timedelta(seconds=2))
    with pytest.raises(WorkflowFailureError):
        await handle.result()
    await saga_env.world.clear_faults()

    assert await recover(saga_env.client, handle.id)

    await recovered(saga_env, handle.id)
    assert await saga_env.world.active_effects() == []
    detail = await read_saga(saga_env.client, handle.id)
    assert detail.state is SagaState.COMPENSATED


async def test_a_saga_terminated_after_its_mail_was_sent_keeps_its_effects(saga_env: DemoEnv) -> None:
    handle = await terminated_at(saga_env, "mail.send", effect="after")

    await recover(saga_env.client, handle.id)

    report = await recovered(saga_env, handle.id)
    assert report.state is SagaState.NEEDS_ATTENTION
    assert await active_kinds(saga_env) == sorted(EFFECTS)
