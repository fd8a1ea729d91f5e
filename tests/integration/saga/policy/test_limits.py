"""Orders stay within the limits of a saga, a session, and a tenant's day, also under concurrency."""

import asyncio
import uuid
from collections.abc import Callable
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from countermand import Countermand, Limits, Policy, SagaState, Selection
from countermand.agents.chat.serving.graph_state import ChatGraph
from countermand.agents.chat.turn_outcome import TurnOutcome
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.policy import Limit, Money, ReserveLimit
from countermand.saga.model.types import CallOutcome, JsonObject, Principal, StepContext
from countermand.saga.policy.approvals import decide_approval
from countermand.saga.policy.limits import StepExpense, purchases_in
from countermand.saga.records.reservations import LimitReservation
from countermand.saga.recovery.terminated_saga import recover
from countermand.testing.servers import until
from tests.support.models.chat_orders import BYE, CHARGE, CLUSTER, KINDS, QUOTE, QUOTED, RESERVE, TEXT, calls
from tests.support.models.desks import one_agent, order_desk
from tests.support.own_graphs import GO, Desk
from tests.support.sagas.approvals import wait_for_approvals
from tests.support.sagas.env import DemoEnv
from tests.support.sagas.planned_orders import active_kinds
from tests.support.sagas.segments import rolled_back


def desk_with_limits(**limits: Limit) -> ChatGraph:
    return order_desk(Policy(limits=Limits.model_validate(limits)))


def usd(amount: int) -> Limit:
    return Limit(money=Money(amount=amount, currency="usd"))


def today() -> date:
    return datetime.now(UTC).date()


def reservation(env: DemoEnv, limit: Limit, price: str = "1.00 USD") -> LimitReservation:
    """A new purchase of the test's tenant."""
    name = uuid.uuid4().hex
    call = StepContext(saga_id=name, step_no=1, key=name, principal=Principal(tenant=env.task_queue))
    return LimitReservation(env.client, call, ReserveLimit(day=today(), price=Money.model_validate(price), limit=limit))


async def count_reservations(env: DemoEnv) -> int:
    """The number of purchases that count against the tenant's day: the highest limit that allows no further one."""
    count = 0
    while await (probe := reservation(env, Limit(count=count + 1))).take(today()):
        count += 1
    await probe.set_counted(counted=False)
    return count


@pytest.mark.parametrize(
    ("limits", "why"),
    [
        ({"saga": usd(18499)}, "it costs 185.00 USD, but the limit per request leaves 184.99 USD"),
        ({"session": Limit(count=0)}, "the limit of 0 purchases per session is reached"),
        ({"day": usd(100)}, "leaves 1.00 USD, and this costs 185.00 USD"),
        ({"day": Limit(money=Money(amount=10**9, currency="eur"))}, "we could not carry it out"),
    ],
)
async def test_an_order_above_a_limit_is_refused_with_the_reason(
    saga_env: DemoEnv, limits: dict[str, Limit], why: str
) -> None:
    tenant = saga_env.task_queue
    result = await (await saga_env.start_turn(TEXT, graph=desk_with_limits(**limits), tenant=tenant)).result()

    assert why in result.text
    assert any(verdict.rule.startswith("limit.") and verdict.verdict == "refused" for verdict in result.verdicts)
    assert await saga_env.world.active_effects() == []


async def test_a_reservation_long_after_its_day_is_refused(
    saga_env: DemoEnv,
) -> None:
    refusal = await reservation(saga_env, Limit(count=10)).take(today() + timedelta(days=3))

    assert "is closed: try again" in refusal


async def test_an_order_within_its_limits_is_placed(saga_env: DemoEnv) -> None:
    limits = desk_with_limits(saga=usd(18500), session=usd(18500), day=usd(18500))
    result = await (await saga_env.start_turn(TEXT, graph=limits, tenant=saga_env.task_queue)).result()

    assert result.saga.state is SagaState.COMMITTED
    assert await active_kinds(saga_env) == KINDS


async def test_the_session_limit_counts_the_orders_of_all_turns(saga_env: DemoEnv) -> None:
    talk = saga_env.chat(model="stub:cashier", graph=desk_with_limits(session=Limit(count=1)))

    first = await talk.say(TEXT, confirmed=True)
    second = await talk.say(TEXT, confirmed=True)

    assert first.saga.state is SagaState.COMMITTED
    assert "the limit of 1 purchases per session is reached" in second.text
    assert await active_kinds(saga_env) == ["payment"]


@pytest.mark.smoke
async def test_a_daily_limit_holds_for_concurrent_orders(saga_env: DemoEnv, full: bool) -> None:
    allowed, ordered = (10, 50) if full else (2, 5)
    tenant, desk = saga_env.task_queue, desk_with_limits(day=Limit(count=allowed))
    texts = [TEXT.replace("ada.example.dev", f"host-{number}.example.dev") for number in range(ordered)]
    turns = [await saga_env.start_turn(text, model="stub:cashier", graph=desk, tenant=tenant) for text in texts]
    results = await asyncio.gather(*(turn.result() for turn in turns))

    assert await active_kinds(saga_env) == ["payment"] * allowed
    assert await count_reservations(saga_env) == allowed
    refused = [result.text for result in results if result.ending is not TurnOutcome.COMMITTED]
    assert len(refused) == ordered - allowed
    assert [text for text in refused if f"the limit of {allowed} purchases on" not in text] == []


async def test_an_undone_order_releases_its_reservation(saga_env: DemoEnv) -> None:
    tenant, desk = saga_env.task_queue, desk_with_limits(day=Limit(count=1))
    await saga_env.world.fault("payments.capture", "http_503", retry_after_s=3600)
    failed = await (await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk, tenant=tenant)).result()
    left = await count_reservations(saga_env)
    await saga_env.world.clear_faults()

    placed = await (await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk, tenant=tenant)).result()

    assert (failed.saga.state, left) == (SagaState.COMPENSATED, 0)
    assert placed.saga.state is SagaState.COMMITTED


async def test_the_recovery_of_a_terminated_order_releases_its_reservation(saga_env: DemoEnv) -> None:
    tenant, desk = saga_env.task_queue, desk_with_limits(day=Limit(count=1))
    fault = await saga_env.world.fault("payments.capture", "hang")
    turn = await saga_env.start_turn(TEXT, model="stub:cashier", graph=desk, tenant=tenant)
    await until(lambda: saga_env.world.fired(fault))
    before = await count_reservations(saga_env)

    await turn.terminate("a mistake")
    await recover(saga_env.client, turn.id, saga_env.options)
    await rolled_back(saga_env.client, turn.id)

    assert (before, await count_reservations(saga_env)) == (1, 0)
    assert await saga_env.world.active_effects() == []


@pytest.mark.nightly
async def test_the_reservation_of_a_declined_card_is_reused(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    declined = calls(("authorize_payment", QUOTED | {"card_token": "tok_decline"}))
    model = script(QUOTE, declined, CHARGE, BYE)
    tenant, desk = saga_env.task_queue, desk_with_limits(day=Limit(count=1))
    result = await (await saga_env.start_turn(TEXT, model=model, graph=desk, tenant=tenant)).result()

    assert [step.tool for step in result.saga.steps].count(RESERVE_LIMIT) == 1
    assert await active_kinds(saga_env) == ["payment"]


async def test_a_declined_card_uses_up_nothing_of_the_day(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    declined = calls(("authorize_payment", QUOTED | {"card_token": "tok_decline"}))
    tenant, desk = saga_env.task_queue, desk_with_limits(day=Limit(count=1))
    for payment, ending in ((declined, TurnOutcome.COMPENSATED), (CHARGE, TurnOutcome.COMMITTED)):
        turn = await saga_env.start_turn(TEXT, model=script(QUOTE, payment, BYE), graph=desk, tenant=tenant)
        assert (await turn.result()).ending is ending

    assert await active_kinds(saga_env) == ["payment"]


async def test_amounts_in_other_currencies_are_not_added(saga_env: DemoEnv) -> None:
    assert not await reservation(saga_env, Limit(count=5), "9.00 EUR").take(today())
    assert not await reservation(saga_env, usd(100)).take(today())
    assert "leaves 0.00 USD" in await reservation(saga_env, usd(100)).take(today())


async def test_a_repeated_or_late_attempt_changes_no_total(saga_env: DemoEnv) -> None:
    kept, undone, refused = (reservation(saga_env, usd(200)) for _ in range(3))

    for attempt in (kept, kept, undone, refused):
        await attempt.take(today())
    assert [await undone.set_counted(counted=False) for _ in range(2)] == [True, False]

    assert [bool(await late.take(today())) for late in (kept, undone, refused)] == [False, True, True]
    assert await count_reservations(saga_env) == 1


async def test_an_order_refused_by_an_operator_leaves_nothing_to_commit(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    desk = order_desk(Policy(limits=Limits(day=Limit(count=1)), approvals={"authorize_payment": "always"}))
    model = script(QUOTE, CHARGE, BYE)
    turn = await saga_env.start_turn(TEXT, model=model, graph=desk, tenant=saga_env.task_queue)
    (request,) = await wait_for_approvals(turn)
    await decide_approval(saga_env.client, request.id, granted=False, by="grace")
    result = await turn.result()

    assert (result.ending, result.text) == (TurnOutcome.COMPENSATED, "Done.")
    assert await saga_env.world.ledger() == []


async def test_what_is_too_expensive_to_pay_for_is_not_provisioned_either(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    model = script(QUOTE, RESERVE, CHARGE, CLUSTER, BYE)
    desk = desk_with_limits(saga=usd(18499))
    result = await (await saga_env.start_turn(TEXT, model=model, graph=desk)).result()

    refused = {one.tool: one.rule for one in result.verdicts if one.verdict == "refused"}
    assert refused == {"authorize_payment": "limit.saga", "provision_cluster": "unpaid"}
    assert "cloud.create_cluster" not in await saga_env.world.operations()


async def test_an_unpaid_cluster_is_refused_without_any_limit(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    result = await (await saga_env.start_turn(TEXT, model=script(QUOTE, CLUSTER, CHARGE, CLUSTER, BYE))).result()

    assert [one.reason for one in result.verdicts if one.verdict == "refused"] == [
        (
            "not run: provision_cluster needs authorize_payment for the same quote_id first, in the same request: "
            "if an earlier request has paid, don't pay again"
        )
    ]
    assert await active_kinds(saga_env) == ["cluster", "payment"]


async def test_load_balancers_that_the_quote_does_not_include_are_refused(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    of_cluster: JsonObject = {"cluster_id": "{{provision_cluster.cluster_id}}"}
    model = script(QUOTE, CHARGE, CLUSTER, calls(*[("create_load_balancer", of_cluster)] * 4), BYE)
    result = await (await saga_env.start_turn(TEXT, model=model)).result()

    outcomes = [step.outcome for step in result.saga.steps if step.tool == "create_load_balancer"]
    assert (outcomes.count(CallOutcome.DONE), outcomes.count(CallOutcome.REFUSED)) == (2, 2)
    assert "has all load balancers of its quote (2): quote another order" in str(result.messages)
    assert (await saga_env.world.operations()).count("cloud.create_load_balancer") == 2


async def test_an_approval_by_amount_also_applies_to_delivery(saga_env: DemoEnv, script: Callable[..., str]) -> None:
    desk = order_desk(Policy(approvals={"provision_cluster": "above 18499"}))
    turn = await saga_env.start_turn(TEXT, model=script(QUOTE, CHARGE, CLUSTER, BYE), graph=desk)

    (request,) = await wait_for_approvals(turn)

    assert (request.tool, str(request.cost)) == ("provision_cluster", "185.00 USD")
    await decide_approval(saga_env.client, request.id, granted=True, by="grace")
    assert (await turn.result()).saga.state is SagaState.COMMITTED


def test_the_payments_of_a_purchase_add_up_and_its_delivery_does_not() -> None:
    pay, wallet, deliver, other = (
        StepExpense(amount=5, currency="usd", tool=tool, purchase=purchase, is_delivery=tool == "deliver")
        for tool, purchase in (("pay", "q1"), ("wallet", "q1"), ("deliver", "q1"), ("deliver", "q2"))
    )
    euros = pay.model_copy(update={"currency": "eur"})

    assert purchases_in([pay, deliver]) == [pay]
    assert purchases_in([pay, wallet, deliver]) == [pay, wallet]
    assert purchases_in([pay, deliver, deliver]) == [deliver, deliver]
    assert purchases_in([pay, deliver, other, euros]) == [pay, other, euros]


async def test_without_limits_a_second_charge_of_a_quote_in_an_order_is_refused_by_the_provider(
    saga_env: DemoEnv, script: Callable[..., str]
) -> None:
    clerk = one_agent("quote_order", "authorize_payment")
    model = script(QUOTE, CHARGE, CHARGE, BYE)
    result = await (await saga_env.start_turn(TEXT, model=model, graph=clerk)).result()

    assert [step.outcome for step in result.saga.steps] == [CallOutcome.DONE, CallOutcome.DONE, CallOutcome.REFUSED]
    assert await saga_env.world.operations() == ["payments.authorize", "payments.void"]


@pytest.mark.real_temporal
def test_a_customer_reads_of_purchases_and_not_of_their_reservations(sagas: Countermand) -> None:
    def price(_call: object) -> Money:
        return Money(amount=10, currency="usd")

    desk = Desk(price=price, alternatives=[])
    options: Any = {"policy": Policy(limits=Limits(day=Limit(count=1))), "on_rollback": "return"}
    with Countermand(desk.book, settings=sagas.settings, name=uuid.uuid4().hex) as shop:
        notice = shop.wrap(desk.agent("book:pen", "book:car"), **options).invoke(GO)["messages"][-1].text
        shop.wrap(desk.agent("book:ink"), **options).invoke(GO)
        preview = shop.preview_revoke(Selection(last=True), by="ada")
        shop.confirm_revoke(preview.id, by="ada", reason="not wanted")
        # The revocation has released the day's only purchase all the same.
        shop.wrap(desk.agent("book:pad"), **options).invoke(GO)

    assert "Undone: book (pen). " in notice
    shown = [(saga.summary, [step.title for step in saga.steps]) for saga in preview.sagas]
    assert shown == [("Book: ink", ["book (ink)"])]
    assert desk.booked == ["pad"]
