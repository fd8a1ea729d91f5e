import uuid
from collections.abc import Awaitable, Callable
from itertools import cycle, islice

from countermand import (
    Countermand,
    FrozenModel,
    Money,
    SagaState,
    StepContext,
    irreversible,
)
from countermand.saga.history.temporal_queries import bounded_gather
from countermand.saga.ledger.decisions import ResidualAction, ResidualDecision
from countermand.saga.model.idempotency_keys import saga_digest
from countermand.saga.recovery.reconcile import Discrepancy, DiscrepancyKind, reconcile, repair
from countermand.saga.recovery.saga_reader import read_saga
from countermand.saga.recovery.send import decide
from countermand.saga.recovery.terminated_saga import recover
from countermand.saga.revocation.client import revoke
from countermand.testing import isolated
from countermand.testing.servers import until
from countermand.tools import ListedEffect
from tests.support.declarations import RAISES
from tests.support.keys import EXECUTION, call_key, is_of_saga, key_pattern, parsed
from tests.support.plans import Plan, PlannedSaga, PlannedStep
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import AUTHORIZE, CAPTURE, QUOTE, order_plan
from tests.support.sagas.segments import rolled_back, segment_ended

PlantOrphan = Callable[[DemoEnv, str, str], Awaitable[None]]


async def committed_orders(env: DemoEnv, number: int) -> list[str]:
    async def order(saga_id: str) -> str:
        plan = Plan(steps=order_plan(f"{saga_id}.example.dev"))
        report = await env.client.execute_workflow(PlannedSaga.run, plan, id=saga_id, task_queue=env.task_queue)
        assert report.state is SagaState.COMMITTED
        return saga_id

    return await bounded_gather(order, [env.new_id("order") for _ in range(number)], limit=8)


async def stray_reservation(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("inventory.reserve", call_key(stray, 2), plan="small", reference="quote-1")


async def stray_hold(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("payments.authorize", call_key(stray, 3), amount=100, currency="eur")


async def stray_charge(env: DemoEnv, stray: str, _good: str) -> None:
    held = await env.world.call("payments.authorize", call_key(stray, 3), amount=100, currency="eur")
    await env.world.call("payments.capture", call_key(stray, 8), payment_id=held["id"])


async def stray_cluster(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("cloud.create_cluster", call_key(stray, 4), plan="small", region="eu-west")


async def load_balancer_of_no_step(env: DemoEnv, _stray: str, good: str) -> None:
    clusters = (await env.world.state()).cloud.clusters
    cluster = next(cluster for cluster in clusters if is_of_saga(cluster.key, good))
    await env.world.call(
        "cloud.create_load_balancer", call_key(good, 77, parsed(cluster.key).execution), cluster_id=cluster.id
    )


async def stray_route(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("dns.register", call_key(stray, 7), name=f"{stray}.example.dev", values=["198.18.0.1"])


async def stray_mail(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("mail.send", call_key(stray, 9), to=["ada@example.com"], subject="?", body="?")


async def foreign_key(env: DemoEnv, stray: str, _good: str) -> None:
    await env.world.call("inventory.reserve", f"another-client/{stray}", plan="small")


async def terminated_saga(env: DemoEnv, stray: str, _good: str) -> None:
    """A saga that was terminated while it waited to authorise: its reservation remains."""
    fault = await env.world.fault(
        "payments.authorize", "http_429", key=key_pattern(stray, AUTHORIZE), retry_after_s=3600
    )
    plan = Plan(steps=order_plan(f"{stray}.example.dev"), options=env.patient().options)
    handle = await env.client.start_workflow(PlannedSaga.run, plan, id=stray, task_queue=env.task_queue)
    await until(lambda: env.world.fired(fault))
    await handle.terminate("planted")


ORPHANS: tuple[PlantOrphan, ...] = (
    stray_reservation,
    stray_hold,
    stray_charge,
    stray_cluster,
    load_balancer_of_no_step,
    stray_route,
    stray_mail,
    foreign_key,
    terminated_saga,
)


async def key_of(env: DemoEnv, saga_id: str, step_no: int) -> str:
    return (await read_saga(env.client, saga_id)).steps[step_no - 1].call.step_key


async def findings(env: DemoEnv) -> tuple[Discrepancy, ...]:
    return (await reconcile(env.client)).findings


async def test_exactly_the_planted_orphans_are_found_among_committed_orders(isolated_env: DemoEnv, full: bool) -> None:
    orders, orphans = (200, 42) if full else (2, len(ORPHANS))
    await isolated_env.world.seed(stock={"small": 1000, "medium": 1000})
    good = await committed_orders(isolated_env, orders)
    before = {(effect.kind, effect.id) for effect in await isolated_env.world.active_effects()}
    for number, plant in enumerate(islice(cycle(ORPHANS), orphans)):
        await plant(isolated_env, isolated_env.new_id("stray"), good[number % orders])
    planted = {(effect.kind, effect.id) for effect in await isolated_env.world.active_effects()} - before

    found = await findings(isolated_env)

    assert {one.kind for one in found} == {DiscrepancyKind.ORPHAN}
    assert len(found) == orphans == len(planted)
    assert {one.id for one in found} == {identity for _, identity in planted}


async def test_mending_recovers_terminated_sagas_and_leaves_strays_to_an_operator(isolated_env: DemoEnv) -> None:
    (good,) = await committed_orders(isolated_env, 1)
    before = await isolated_env.world.active_effects()
    terminated, stray = isolated_env.new_id("terminated"), isolated_env.new_id("stray")
    await terminated_saga(isolated_env, terminated, good)
    await stray_reservation(isolated_env, stray, good)
    await load_balancer_of_no_step(isolated_env, stray, good)
    found = await reconcile(isolated_env.client)

    repairs = await repair(isolated_env.client, found, task_queue=isolated_env.task_queue)

    unknown = f"unknown-{saga_digest(stray)}:{EXECUTION}"
    assert (repairs.recovered, set(repairs.held), repairs.by_hand) == ((terminated,), {unknown, good}, ())
    await rolled_back(isolated_env.client, terminated)
    assert (await read_saga(isolated_env.client, good)).state is SagaState.NEEDS_ATTENTION
    for saga_id, step in ((unknown, 2), (good, 77)):
        retry = ResidualDecision(step_no=step, choice=ResidualAction.RETRY, by="grace")
        assert (await decide(isolated_env.client, saga_id, retry)).settled
    assert await isolated_env.world.active_effects() == before
    assert (await read_saga(isolated_env.client, good)).state is SagaState.COMMITTED
    assert await findings(isolated_env) == ()
    await segment_ended(isolated_env.client, good)
    await revoke(isolated_env.client, good, by="grace", actor="operator:grace", reason="not wanted")
    assert [effect.kind for effect in await isolated_env.world.active_effects()] == ["message"]
    assert (await read_saga(isolated_env.client, good)).state is SagaState.PARTLY_COMPENSATED


async def test_the_effect_of_a_lost_execution_is_not_added_to_the_saga_with_its_id(isolated_env: DemoEnv) -> None:
    (good,) = await committed_orders(isolated_env, 1)
    client, before = isolated_env.client, await isolated_env.world.active_effects()
    await stray_reservation(isolated_env, good, good)
    lost = f"{good}:{EXECUTION}"

    repairs = await repair(client, await reconcile(client), task_queue=isolated_env.task_queue)

    assert (repairs.held, (await read_saga(client, good)).state) == ((lost,), SagaState.COMMITTED)
    await decide(client, lost, ResidualDecision(step_no=2, choice=ResidualAction.RETRY, by="grace"))
    assert await isolated_env.world.active_effects() == before


async def test_an_effect_of_a_committed_saga_that_no_provider_lists_is_missing(isolated_env: DemoEnv) -> None:
    (good,) = await committed_orders(isolated_env, 1)
    await isolated_env.world.call("dns.unregister", "by-hand", original_key=await key_of(isolated_env, good, 7))

    found = await findings(isolated_env)

    assert [(one.kind, one.key) for one in found] == [(DiscrepancyKind.MISSING, await key_of(isolated_env, good, 7))]


async def test_a_foreign_uuid_is_never_held_for_an_undo_but_a_key_of_an_unknown_saga_is(isolated_env: DemoEnv) -> None:
    foreign = {str(uuid.uuid4()), call_key("stray", 2)[:-8] + "00000000"}
    for key in (*foreign, call_key("lost", 2)):
        await isolated_env.world.call("inventory.reserve", key, plan="small", reference="quote-1")
    client = isolated_env.client

    found = await reconcile(client)
    repairs = await repair(client, found, task_queue=isolated_env.task_queue)

    assert {each.key for each in found.findings if "another system has made it" in each.detail} == foreign
    assert (set(repairs.by_hand), repairs.held) == (foreign, (f"unknown-{saga_digest('lost')}:{EXECUTION}",))
    await decide(client, repairs.held[0], ResidualDecision(step_no=2, choice=ResidualAction.RETRY, by="grace"))
    assert {effect.key for effect in await isolated_env.world.active_effects()} == foreign


async def test_a_different_amount_is_found(isolated_env: DemoEnv) -> None:
    (good,) = await committed_orders(isolated_env, 1)
    payment = (await isolated_env.world.state()).payments.payments[0]
    await isolated_env.world.call("payments.refund", "by-hand", id=payment.id, amount=1)

    found = await findings(isolated_env)

    assert [(one.kind, one.key, one.amount) for one in found] == [
        (DiscrepancyKind.AMOUNT_DIFFERS, await key_of(isolated_env, good, CAPTURE), payment.amount - 1)
    ]


async def test_an_amount_is_compared_whatever_its_field_is_called() -> None:
    listed: list[ListedEffect] = []

    class Tip(FrozenModel):
        given: Money

    async def list_tips() -> list[ListedEffect]:
        return listed

    @irreversible(approval="never", list_effects=list_tips, **RAISES)
    async def give_tip(call: StepContext, given: Money) -> Tip:
        listed.append(ListedEffect(key=call.step_key, kind="tip", id="1", amount=2 * given.amount, currency="eur"))
        return Tip(given=given)

    with isolated(Countermand(give_tip, name="tips")) as sagas:
        async with sagas.transaction():
            await give_tip.ainvoke({"given": {"amount": 100, "currency": "eur"}})
        compared = await reconcile(await sagas.client())

    assert [(one.kind, one.amount) for one in compared.findings] == [(DiscrepancyKind.AMOUNT_DIFFERS, 200)]


async def test_a_second_effect_with_one_key_is_found_and_left_to_a_person() -> None:
    listed: list[ListedEffect] = []

    class Fee(FrozenModel):
        cents: int

    async def list_fees() -> list[ListedEffect]:
        return listed

    @irreversible(approval="never", list_effects=list_fees, **RAISES)
    async def charge_fee(call: StepContext, cents: int) -> Fee:
        listed.extend(ListedEffect(key=call.step_key, kind="fee", id=fee) for fee in ("first", "first", "second"))
        return Fee(cents=cents)

    with isolated(Countermand(charge_fee, name="fees")) as sagas:
        async with sagas.transaction():
            await charge_fee.ainvoke({"cents": 100})
        compared = await reconcile(await sagas.client())
        repairs = await repair(await sagas.client(), compared, task_queue=sagas.task_queue)

    assert [(one.kind, one.id) for one in compared.findings] == [(DiscrepancyKind.DUPLICATE, "second")]
    assert (repairs.held, repairs.by_hand) == ((), (listed[0].key,))


async def test_an_effect_from_before_its_tool_was_renamed_is_no_orphan() -> None:
    listed: list[ListedEffect] = []

    class Tip(FrozenModel):
        cents: int

    async def list_tips() -> list[ListedEffect]:
        return listed

    @irreversible(approval="never", **RAISES)
    async def tip_waiter(call: StepContext, cents: int) -> Tip:
        listed.append(ListedEffect(key=call.step_key, kind="tip", id="1"))
        return Tip(cents=cents)

    @irreversible(approval="never", list_effects=list_tips, formerly="tip_waiter", **RAISES)
    async def tip_staff(cents: int) -> Tip:
        return Tip(cents=cents)

    with isolated(Countermand(tip_waiter, name="renamed-tips")) as sagas:
        async with sagas.transaction():
            await tip_waiter.ainvoke({"cents": 100})
        async with Countermand(tip_staff, name="renamed-tips", settings=sagas.settings) as released:
            compared = await reconcile(await released.client())

    assert (compared.effects, compared.findings) == (1, ())


async def test_a_refund_that_failed_after_it_was_reported_done_is_refunded_again(isolated_env: DemoEnv) -> None:
    plan = (
        order_plan()[0],
        PlannedStep(
            tool="authorize_payment",
            args={"card_token": "tok_refund_fails_later"},
            results={"quote_id": (QUOTE, "quote_id")},
        ),
        PlannedStep(tool="capture_payment", results={"payment_id": (2, "payment_id")}),
        PlannedStep(tool="register_domain_route", args={"hostname": "a.example.dev", "load_balancer_ids": ["lb_none"]}),
    )
    report = await isolated_env.run_plan(*plan)
    assert report.state is SagaState.COMPENSATED
    await isolated_env.world.advance_clock(61)
    found = await reconcile(isolated_env.client)
    assert [(one.kind, one.key) for one in found.findings] == [(DiscrepancyKind.LATE_FAILURE, report.steps[2].key)]
    assert not await recover(isolated_env.client, report.id)

    await repair(isolated_env.client, found, task_queue=isolated_env.task_queue)
    repeated = await repair(isolated_env.client, found, task_queue=isolated_env.task_queue)

    assert repeated.held == (report.id,)
    assert (await reconcile(isolated_env.client)).findings == ()
    assert (await read_saga(isolated_env.client, report.id)).state is SagaState.NEEDS_ATTENTION
    await decide(isolated_env.client, report.id, ResidualDecision(step_no=3, choice=ResidualAction.RETRY, by="grace"))
    assert (await isolated_env.world.operations()).count("payments.refund") == 2
    assert await isolated_env.world.active_effects() == []
    assert await findings(isolated_env) == ()
    # Every refund to this card fails later.
    await isolated_env.world.advance_clock(61)
    assert [one.kind for one in await findings(isolated_env)] == [DiscrepancyKind.LATE_FAILURE]
