"""Sagas over HTTP faults, and over a chat's session."""

from countermand import SagaState
from countermand.testing.servers import until
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import EFFECTS, ORDER_PLAN, active_kinds
from tests.support.sagas.runner import SagaRunner, call


async def test_a_429_is_retried_no_sooner_than_its_retry_after(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("inventory.reserve", "http_429", nth=1, retry_after_s=1)

    handle = await saga_env.start_plan(*ORDER_PLAN[:2])
    report = await handle.result()

    assert report.state is SagaState.COMMITTED
    assert await saga_env.world.fired(fault) == 1
    quoted, _probed, reserved = [
        event.event_time.ToDatetime()
        for event in (await handle.fetch_history()).events
        if event.HasField("activity_task_completed_event_attributes")
    ]
    assert (reserved - quoted).total_seconds() >= 1


async def test_a_call_whose_key_is_in_use_is_retried_and_has_one_effect(runner: SagaRunner) -> None:
    # The first attempt times out while the provider still works on it, so the second finds its key in use.
    fault = await runner.world.fault("payments.authorize", "slow", nth=1, delay_s=1.1)

    finished = await runner.run(call("hold_money_patiently"), call("hold_stock"))

    assert finished.report.state is SagaState.COMMITTED
    assert await runner.world.fired(fault) == 1
    assert finished.reached.count("1 do begins") == 2
    assert (await runner.world.operations()).count("payments.authorize") == 1


async def test_an_order_over_dropped_and_reset_connections_is_placed_once(saga_env: DemoEnv) -> None:
    for operation in ("inventory.reserve", "payments.authorize", "cloud.create_cluster", "dns.register", "mail.send"):
        await saga_env.world.fault(operation, "drop", effect="after", nth=1)
        await saga_env.world.fault(operation, "reset", nth=2)

    report = await saga_env.run_plan(*ORDER_PLAN)

    assert report.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == sorted(EFFECTS)


async def test_a_turn_is_undone_when_its_session_is_cancelled(saga_env: DemoEnv) -> None:
    fault = await saga_env.world.fault("dns.register", "hang", effect="after")
    talk = saga_env.chat()
    ticket = await talk.begin("a small environment in eu-west at one.example.dev for ada@example.com", confirmed=True)
    await until(lambda: saga_env.world.fired(fault))
    await saga_env.world.clear_faults()

    await saga_env.client.get_workflow_handle(talk.chat.session).cancel(reason="closing time")
    turn = await talk.chat.result(ticket)

    assert turn.saga.state is SagaState.COMPENSATED
    assert turn.saga.cancelled
    assert turn.saga.cause is not None
    assert turn.saga.cause.message.endswith("closing time")
    assert await saga_env.world.active_effects() == []
