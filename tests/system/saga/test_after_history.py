"""An order whose history was deleted is shown, reconciled and revoked, once."""

from collections.abc import AsyncGenerator
from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest
from pydantic import BaseModel
from temporalio.client import Client

from countermand import Call, IdempotencyError, SagaState, Toolset, compensable
from countermand.runtime.databases import open_records
from countermand.runtime.plugin import CountermandPlugin
from countermand.saga.audit.keys import create_development_key
from countermand.saga.model.toolset import ToolsetInterceptor, tools_of
from countermand.saga.recovery.namespace import register_search_attributes
from countermand.saga.recovery.reconcile import reconcile
from countermand.saga.recovery.revoking import NotRevocable
from countermand.saga.recovery.saga_reader import SagaNotFound, list_saga_ids, read_saga
from countermand.saga.recovery.stuck import stranded_steps
from countermand.saga.revocation.client import revoke
from countermand.servers.web.saga_detail import read_view
from countermand.settings import Settings
from countermand.testing import until
from order_desk.testing import WorldUnderTest
from tests.support.audit.audited_sagas import audited_sagas, in_the_log
from tests.support.declarations import RAISES
from tests.support.deleted_histories import delete_history
from tests.support.plans import Plan, PlannedStep, execute_plan
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN, active_kinds
from tests.support.sagas.segments import newest_segment
from tests.support.servers.namespaces import new_namespace


@pytest.fixture
async def env(temporal_local: Client, world: WorldUnderTest, tmp_path: Path) -> AsyncGenerator[DemoEnv]:
    """In a namespace of its own, all of which ``reconcile`` reads."""
    client = await new_namespace(temporal_local, retention=timedelta(days=1))
    await register_search_attributes(client)
    create_development_key(tmp_path)
    async with audited_sagas(client, world, tmp_path) as env:
        yield env


async def test_an_order_outlives_its_history(env: DemoEnv, tmp_path: Path) -> None:
    client, order = env.client, (await env.run_plan(*ORDER_PLAN)).id
    await in_the_log(tmp_path, order)
    await delete_history(client, order)

    shown, compared = await read_saga(client, order), await reconcile(client)
    assert (shown.state, len(shown.steps)) == (SagaState.COMMITTED, 8)
    assert (await read_view(client, order)).summary == (
        "1 x medium environment · hold on your card · servers · load balancer · domain ada.example.dev · payment"
        " · confirmation e-mail"
    )
    assert (compared.sagas, compared.expired, compared.findings) == (1, 0, ())

    # As a client sees it for which the record's retention has ended too.
    expired = open_records(Settings(state_folder=tmp_path, record_days=1e-9))
    later = Client(
        client.service_client, namespace=client.namespace, interceptors=[ToolsetInterceptor(tools_of(client)), expired]
    )
    with pytest.raises(SagaNotFound, match="records are kept for"):
        await read_saga(later, order)
    with pytest.raises(NotRevocable, match="COUNTERMAND_RECORD_DAYS"):
        await revoke(later, order, by="late", actor="user", reason="too late")
    compared_later = await reconcile(later)
    assert (compared_later.expired, compared_later.findings) == (compared.effects, ())

    first, second = [await revoke(client, order, by=by, actor="user", reason="not needed") for by in ("a", "b")]
    assert (first.state, second) == (SagaState.PARTLY_COMPENSATED, first)
    await in_the_log(tmp_path, order, SagaState.PARTLY_COMPENSATED)
    segment = await newest_segment(client, order)
    await segment.result()
    await delete_history(client, segment.id)
    with pytest.raises(NotRevocable, match="is partly_compensated"):
        await revoke(client, order, by="c", actor="user", reason="again")
    assert await active_kinds(env) == ["message"]
    assert (await env.world.operations()).count("payments.refund") == 1
    assert (await reconcile(client)).findings == ()


async def test_a_build_without_a_tool_strands_an_order_that_has_only_its_record(env: DemoEnv, tmp_path: Path) -> None:
    order = (await env.run_plan(*ORDER_PLAN)).id
    await in_the_log(tmp_path, order)
    await delete_history(env.client, order)

    async def is_unlisted() -> bool:
        return order not in await list_saga_ids(env.client)

    await until(is_unlisted)
    others = Toolset(*(tool for name, tool in tools_of(env.client).items() if name != "provision_cluster"))
    interceptors = [ToolsetInterceptor(others), open_records(Settings(state_folder=tmp_path))]
    new_build = Client(
        env.client.service_client,
        namespace=env.client.namespace,
        data_converter=env.client.data_converter,
        interceptors=interceptors,
    )

    for task_queues in ([], [env.task_queue]):
        stranded = await stranded_steps(new_build, task_queues)
        assert [(step.saga_id, step.tool) for step in stranded] == [(order, "provision_cluster")]
    assert await stranded_steps(new_build, ["another-application"]) == []
    assert await stranded_steps(env.client) == []


async def test_a_key_outlives_the_histories_of_its_attempts(env: DemoEnv, tmp_path: Path) -> None:
    execute = partial(execute_plan, env.client, idempotency_key="order-7", task_queue=env.task_queue)
    plan = Plan(steps=ORDER_PLAN[:2])
    await env.world.fault("inventory.quote", "decline", times=1)
    failed, placed = await execute(plan), await execute(plan)
    for report in failed, placed:
        await in_the_log(tmp_path, report.id, report.state)
        await delete_history(env.client, report.id)

    repeat = await execute(plan)

    assert (repeat.id, repeat.state, len(await env.world.active_effects())) == (placed.id, SagaState.COMMITTED, 1)
    with pytest.raises(IdempotencyError):
        await execute(Plan(steps=ORDER_PLAN[:1]))


class Note(BaseModel):
    text: str


async def test_values_too_large_to_carry_outlive_the_history(
    temporal_local: Client, world: WorldUnderTest, tmp_path: Path
) -> None:
    notes: list[str] = []

    async def remove_note(call: Call[Note]) -> None:
        notes.remove(call.result.text)

    @compensable(undo=remove_note, **RAISES)
    async def add_note(text: str) -> Note:
        notes.append(text * 100_000)
        return Note(text=notes[-1])

    config = temporal_local.config()
    config["plugins"] = [CountermandPlugin(Toolset(add_note))]
    create_development_key(tmp_path)
    async with audited_sagas(Client(**config), world, tmp_path) as env:
        saga = (await env.run_plan(*(PlannedStep(tool="add_note", args={"text": letter}) for letter in "uvwxyz"))).id
        await in_the_log(tmp_path, saga)
        await delete_history(env.client, saga)
        assert len(notes) == 6

        await revoke(env.client, saga, by="a", actor="user", reason="not needed")

    assert notes == []
