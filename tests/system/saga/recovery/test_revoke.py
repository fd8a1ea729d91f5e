import asyncio
from datetime import timedelta
from functools import partial

import pytest
from temporalio.client import Client

from countermand import CountermandError, SagaState
from countermand.runtime.worker import build_worker
from countermand.saga.recovery.revoking import NotRevocable, revocation
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing import until
from order_desk.client import providers_at
from order_desk.testing import WorldUnderTest
from tests.support.plans import Plan, execute_plan
from tests.support.providers.bank_with_outage import TRANSFER, Bank
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import MAIL, ORDER_PLAN
from tests.support.sagas.segments import rolled_back
from tests.support.sagas.terminations import recovered, terminated_at
from tests.support.served_tools import served


async def test_revoking_a_committed_saga_undoes_all_but_the_mail(saga_env: DemoEnv) -> None:
    committed = await saga_env.run_plan(*ORDER_PLAN)

    report = await revoke(saga_env.client, committed.id, by="ada", actor="operator:ada", reason="changed my mind")

    assert report.state is SagaState.PARTLY_COMPENSATED
    assert [residual.step_no for residual in report.residuals] == [MAIL]
    assert [effect.kind for effect in await saga_env.world.active_effects()] == ["message"]
    undos = [step.undo_no for step in report.steps if step.undo_no]
    assert undos == sorted(undos, reverse=True)


async def test_a_repeated_revocation_undoes_once(saga_env: DemoEnv) -> None:
    committed = await saga_env.run_plan(*ORDER_PLAN)

    reports = await asyncio.gather(
        *(
            revoke(saga_env.client, committed.id, by=f"operator {n}", actor="operator:ada", reason="twice")
            for n in range(3)
        )
    )

    assert reports[0] == reports[1] == reports[2]
    assert (await saga_env.world.operations()).count("payments.refund") == 1


async def test_an_order_that_was_terminated_after_its_pivot_is_not_revoked(saga_env: DemoEnv) -> None:
    terminated = await terminated_at(saga_env, "mail.send", effect="after")
    await recover(saga_env.client, terminated.id)
    with pytest.raises(NotRevocable, match="only a committed or kept saga"):
        await revoke(saga_env.client, terminated.id, by="ada", actor="operator:ada", reason="too early")
    assert (await recovered(saga_env, terminated.id)).state is SagaState.NEEDS_ATTENTION

    with pytest.raises(NotRevocable, match="is needs_attention"):
        await revoke(saga_env.client, terminated.id, by="ada", actor="operator:ada", reason="changed my mind")


async def test_a_revocation_needs_an_actor_that_the_audit_log_accepts(saga_env: DemoEnv) -> None:
    placed = await saga_env.run_plan(*ORDER_PLAN[:2])

    with pytest.raises(ValueError, match="actor"):
        await revoke(saga_env.client, placed.id, by="ada", actor="ada", reason="not a name of the audit log")


async def test_only_a_committed_saga_can_be_revoked(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("dns.register", "http_503", retry_after_s=3600)
    failed = await saga_env.run_plan(*ORDER_PLAN)

    with pytest.raises(NotRevocable, match="only a committed or kept saga"):
        await revoke(saga_env.client, failed.id, by="ada", actor="operator:ada", reason="?")
    with pytest.raises(NotRevocable, match="does not exist"):
        await revoke(saga_env.client, "no-such-saga", by="ada", actor="operator:ada", reason="?")


async def test_a_saga_is_compensating_before_a_worker_begins_its_revocation(
    temporal_local: Client, world: WorldUnderTest
) -> None:
    async with served(temporal_local, world) as env:
        plan = Plan(steps=ORDER_PLAN[:2])
        execute = partial(execute_plan, env.client, plan, task_queue=env.task_queue, idempotency_key=env.new_id())
        placed = await execute()

    waiting = asyncio.create_task(revoke(env.client, placed.id, by="ada", actor="user", reason="wrong"))
    await until(partial(revocation, env.client, placed.id))
    waiting.cancel()
    repeat = await execute()
    async with providers_at(world.url), build_worker(env.client, task_queue=env.task_queue):
        await rolled_back(env.client, placed.id)

    assert (placed.state, repeat.state) == (SagaState.COMMITTED, SagaState.COMPENSATING)
    assert await world.active_effects() == []


async def test_a_revocation_says_so_if_no_worker_has_its_undos(temporal_local: Client, world: WorldUnderTest) -> None:
    bank = Bank(timedelta())
    async with served(temporal_local, world, bank.tools) as env:
        posted = await env.run_plan(TRANSFER[0])

    async with build_worker(temporal_local, task_queue=env.task_queue):
        with pytest.raises(CountermandError, match=r"is stored, but not finished.*post"):
            await revoke(env.client, posted.id, by="ada", actor="user", reason="wrong")
    async with build_worker(env.client, task_queue=env.task_queue):
        await rolled_back(env.client, posted.id)

    assert bank.reversed == ["debit"]
