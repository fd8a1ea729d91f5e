"""Public incidents, injected as described; the world's ledger must show the expected values."""

import asyncio

from pydantic import BaseModel

from countermand import SagaState
from countermand.saga.model.types import JsonObject
from countermand.testing.servers import until
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import ORDER_PLAN, active_kinds
from tests.support.sagas.runner import SagaRunner, call
from tests.support.shared_cases import read_lines


class Incident(BaseModel):
    """An incident, and the values that the world's ledger must show."""

    id: str
    expected: JsonObject


INCIDENTS = {one.id: one.expected for one in map(Incident.model_validate, read_lines("incidents.jsonl"))}


def test_every_incident_is_covered() -> None:
    injected = {name[5:11].replace("_", "-") for name in globals() if name.startswith("test_inc_")}
    assert injected == set(INCIDENTS)


async def test_inc_01_a_purchase_confirmed_three_times_is_charged_once(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("payments.authorize", "drop", effect="after", nth=1)
    talk = saga_env.chat()

    text = "a small environment in eu-west at one.example.dev for ada@example.com"
    await asyncio.gather(*(talk.say(text, confirmed=True, idempotency_key="the-purchase") for _ in range(3)))

    assert (await saga_env.world.operations()).count("payments.authorize") == INCIDENTS["inc-01"]["charges_for_o1"]
    assert (await saga_env.world.operations()).count("payments.capture") == 1


async def test_inc_03_a_retried_call_charges_once(runner: SagaRunner) -> None:
    await runner.run(call("hold_money", "hangs_after"))

    assert (await runner.world.operations()).count("payments.authorize") == INCIDENTS["inc-03"]["charges_for_o3"]


async def test_inc_05_a_retry_after_a_lost_response_authorises_once(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("payments.authorize", "reset", effect="after", nth=1)

    await saga_env.run_plan(*ORDER_PLAN[:3])

    held = [effect for effect in await saga_env.world.active_effects() if effect.provider == "payments"]
    assert len(held) == INCIDENTS["inc-05"]["open_authorizations_for_o5"]


async def test_inc_07_a_new_choice_after_a_refusal_is_a_new_step_with_a_new_key(runner: SagaRunner) -> None:
    finished = await runner.run(call("make_cluster", "refused"), call("make_cluster"), careless=True)

    assert finished.report.state is SagaState.COMMITTED
    assert len(await runner.world.active_effects()) == INCIDENTS["inc-07"]["instances_named_vm1"]
    assert finished.active_steps == {2}


async def test_inc_09_a_saga_undoes_only_its_own_effects(runner: SagaRunner) -> None:
    good = await runner.run(call("hold_stock"), call("hold_money"))
    bad = await runner.run(call("hold_stock"), call("hold_money"), call("make_cluster", "refused"))

    assert bad.report.state is SagaState.COMPENSATED
    assert {effect.key for effect in await runner.world.active_effects()} == {step.key for step in good.report.steps}


async def test_inc_11_each_of_several_payments_is_voided(runner: SagaRunner) -> None:
    await runner.run((call("hold_money"), call("hold_money"), call("hold_money")), call("write_route", "refused"))

    assert (await runner.world.operations()).count("payments.void") == INCIDENTS["inc-11"]["refunds"]
    assert len(await runner.world.active_effects()) == INCIDENTS["inc-11"]["net_charged"]


async def test_inc_13_a_hold_is_voided_and_a_capture_is_refunded(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("dns.register", "decline", nth=1)
    await saga_env.run_plan(*ORDER_PLAN)
    before_capture = await saga_env.world.operations()
    await saga_env.world.fault("mail.send", "decline")
    await saga_env.run_plan(*ORDER_PLAN)
    after_capture = (await saga_env.world.operations())[len(before_capture) :]

    assert [name for name in before_capture if name.startswith("payments.")][1:] == ["payments.void"]
    assert [name for name in after_capture if name.startswith("payments.")][2:] == ["payments.refund"]
    assert len(await active_kinds(saga_env)) == INCIDENTS["inc-13"]["net_charged"]


async def test_inc_15_a_declined_payment_releases_the_stock(saga_env: DemoEnv) -> None:
    start = (await saga_env.world.state()).inventory.plans
    await saga_env.world.fault("payments.authorize", "decline")

    await saga_env.run_plan(*ORDER_PLAN)

    assert len(await saga_env.world.active_effects()) == INCIDENTS["inc-15"]["reserved_A"]
    assert (await saga_env.world.state()).inventory.plans == start


async def test_inc_17_a_payment_that_arrives_after_its_undo_is_refused(runner: SagaRunner) -> None:
    finished = await runner.run(call("hold_stock"), call("hold_money", "late", "late"))

    assert finished.report.state is SagaState.COMPENSATED
    assert "2 late call is refused" in finished.reached
    assert await runner.world.active_effects() == []


async def test_inc_19_a_resource_created_during_a_cancel_is_removed(runner: SagaRunner) -> None:
    finished = await runner.run(call("make_cluster", "late"), cancel_at=("1 do begins",))
    again = await runner.run(call("make_cluster"))

    assert "1 late call is refused" in finished.reached
    assert again.report.state is SagaState.COMMITTED
    assert [effect.key for effect in await runner.world.active_effects()] == [again.report.steps[0].key]


async def test_inc_21_an_overwritten_record_is_restored(saga_env: DemoEnv) -> None:
    await saga_env.world.seed(records=[{"name": "ada.example.dev", "type": "A", "values": ["192.0.2.7"]}])
    await saga_env.world.fault("payments.capture", "decline")

    report = await saga_env.run_plan(*ORDER_PLAN)

    assert report.state is SagaState.COMPENSATED
    records = (await saga_env.world.state()).dns.records
    assert [record.values for record in records] == [["192.0.2.7"]]


async def test_inc_23_a_cancel_before_the_mail_undoes_everything(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("payments.capture", "slow", effect="after", delay_s=3)
    handle = await saga_env.start_plan(*ORDER_PLAN)
    await until(lambda: saga_env.world.fired(fault))
    await handle.cancel(reason="changed my mind")
    report = await handle.result()

    assert report.state is SagaState.COMPENSATED
    assert report.cancelled
    assert len(await saga_env.world.active_effects()) == INCIDENTS["inc-23"]["net_charged"]
    assert (await saga_env.world.operations()).count("mail.send") == INCIDENTS["inc-23"]["emails"]


async def test_inc_25_a_failed_undo_is_reported_with_the_undos_that_wait_for_it(runner: SagaRunner) -> None:
    finished = await runner.run(
        call("make_cluster"), call("hold_stock", undo=("refused",)), call("hold_money", "refused")
    )

    assert finished.report.state is SagaState.NEEDS_ATTENTION
    residuals = [(left.tool, left.status) for left in finished.report.residuals]
    assert residuals == [("make_cluster", "waiting"), ("hold_stock", "failed")]
    kinds = [effect.kind for effect in await runner.world.active_effects()]
    assert kinds.count("reservation") == INCIDENTS["inc-25"]["reserved_A"]
    assert finished.undone == []


async def test_inc_27_no_confirmation_is_sent_for_an_order_that_failed(saga_env: DemoEnv) -> None:
    await saga_env.world.fault("payments.capture", "decline")
    await saga_env.run_plan(*ORDER_PLAN)

    assert (await saga_env.world.operations()).count("mail.send") == INCIDENTS["inc-27"]["order_placed_emails"]
    assert len(await saga_env.world.active_effects()) == INCIDENTS["inc-27"]["net_charged"]


async def test_inc_29_a_call_that_lands_after_its_timeout_is_found_and_not_repeated(runner: SagaRunner) -> None:
    finished = await runner.run(call("make_cluster", "hangs_after", "hangs_after"), call("hold_money"))

    assert finished.report.state is SagaState.COMMITTED
    assert (await runner.world.operations()).count("cloud.create_cluster") == INCIDENTS["inc-29"]["jobs_named_nightly"]
