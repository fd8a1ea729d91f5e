"""Behaviour of the demo's tools beyond the tool contract: amounts, refusals, polling and e-mails."""

import asyncio
from datetime import timedelta

import pytest
from pydantic import ValidationError

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.types import ProbeAnswer
from order_desk.cloud import provision_cluster
from order_desk.dns import register_domain_route
from order_desk.inventory import quote_order, reserve_stock
from order_desk.mail import send_confirmation
from order_desk.payments import authorize_payment, capture_payment
from order_desk.testing import WorldUnderTest
from tests.support.providers.demo_tools import (
    ORDER,
    authorization_args,
    balancers,
    cluster_args,
    for_quote,
    forward,
    probe,
    quoted,
    reservation_args,
    step,
    undo,
)

pytestmark = pytest.mark.usefixtures("providers")


async def test_an_unavailable_provider_can_request_a_retry_delay(world: WorldUnderTest) -> None:
    args = await reservation_args()
    await world.fault("inventory.reserve", "http_503", retry_after_s=7)

    with pytest.raises(ToolUnavailable) as caught:
        await reserve_stock.declaration.forward(step(9), args)

    assert caught.value.retry_after == timedelta(seconds=7)


async def test_a_key_in_use_is_retried_after_a_delay(world: WorldUnderTest) -> None:
    args = await reservation_args()
    await world.fault("inventory.reserve", "slow", delay_s=2, times=1)
    first = asyncio.create_task(forward(reserve_stock, step(9), args))
    async with asyncio.timeout(5):
        while (await probe(reserve_stock, step(9), args)).answer is not ProbeAnswer.UNKNOWN:
            pass

    with pytest.raises(ToolUnavailable) as caught:
        await forward(reserve_stock, step(9), args)

    assert caught.value.retry_after is not None
    await first
    assert await world.operations() == ["inventory.reserve"]


async def test_a_key_used_with_other_arguments_may_have_had_an_effect(world: WorldUnderTest) -> None:
    await forward(reserve_stock, step(9), await reservation_args())
    other = await quote_order.declaration.forward(step(1), ORDER.model_copy(update={"quantity": 1}))

    with pytest.raises(ToolUnavailable, match="other parameters"):
        await forward(reserve_stock, step(9), reserve_stock.declaration.args(quote_id=other.quote_id))

    assert await world.operations() == ["inventory.reserve"]


async def test_amounts_come_from_the_quote(world: WorldUnderTest) -> None:
    quote = await quoted()
    made = await authorize_payment.declaration.forward(
        step(2), authorize_payment.declaration.args(quote_id=quote.quote_id)
    )

    assert made.total == quote.total
    assert [effect.amount for effect in await world.active_effects()] == [quote.total.amount]
    with pytest.raises(ValidationError, match="amount"):
        authorize_payment.declaration.args.model_validate({"quote_id": quote.quote_id, "amount": 1})


async def test_a_declined_card_is_refused_with_the_providers_message(world: WorldUnderTest) -> None:
    args = authorize_payment.declaration.args(quote_id=await for_quote(), card_token="tok_insufficient_funds")  # noqa: S106 - a test card

    with pytest.raises(ToolRefused, match="insufficient_funds"):
        await authorize_payment.declaration.forward(step(2), args)

    assert await world.active_effects() == []


async def test_undoing_an_authorization_refunds_a_payment_captured_since(world: WorldUnderTest) -> None:
    args = await authorization_args()
    made = await authorize_payment.declaration.forward(step(9), args)
    await capture_payment.declaration.forward(step(10), capture_payment.declaration.args(payment_id=made.payment_id))

    first = await undo(authorize_payment, step(9), args, made)
    again = await undo(authorize_payment, step(9), args, made)

    assert first.effective
    assert again == first
    assert await world.active_effects() == []


async def test_capture_and_authorization_are_undone_in_reverse_order(world: WorldUnderTest) -> None:
    args = await authorization_args()
    made = await authorize_payment.declaration.forward(step(9), args)
    taken = capture_payment.declaration.args(payment_id=made.payment_id)
    await capture_payment.declaration.forward(step(10), taken)

    assert (await undo(capture_payment, step(10), taken)).effective
    assert not (await undo(authorize_payment, step(9), args)).effective

    assert await world.active_effects() == []
    assert (await world.operations()).count("payments.refund") == 1


async def test_an_undo_restores_the_previous_route(world: WorldUnderTest) -> None:
    await world.seed(records=[{"name": ORDER.hostname, "values": ["192.0.2.7"], "ttl": 60}])
    before = (await world.state()).dns.records
    args = await balancers()
    route = await register_domain_route.declaration.forward(step(9), args)
    assert len(route.addresses) == 2

    await undo(register_domain_route, step(9), args, route)

    assert (await world.state()).dns.records == before


async def test_a_route_changed_since_is_left_unchanged(world: WorldUnderTest) -> None:
    args = await balancers()
    await forward(register_domain_route, step(9), args)
    await forward(register_domain_route, step(10), args)

    with pytest.raises(ToolRefused, match="changed since"):
        await undo(register_domain_route, step(9), args)

    assert step(10).key in {effect.key for effect in await world.active_effects()}


async def test_a_cluster_is_ready_when_the_tool_returns(world: WorldUnderTest) -> None:
    args = await cluster_args()
    await world.seed(provision_delay_s=0.3)

    made = await provision_cluster.declaration.forward(step(9), args)

    assert made.status == "ready"


@pytest.mark.parametrize("kind", ["http_503", "decline"])
async def test_the_probe_finds_a_cluster_and_waits_until_it_is_ready(world: WorldUnderTest, kind: str) -> None:
    args = await cluster_args()
    await world.seed(provision_delay_s=0.3)
    await world.fault("cloud.get_cluster", kind, nth=1)
    with pytest.raises(ToolUnavailable):
        await provision_cluster.declaration.forward(step(9), args)

    found = await probe(provision_cluster, step(9), args)

    assert found.answer is ProbeAnswer.LANDED
    assert found.result is not None
    assert found.result.model_dump()["status"] == "ready"


async def test_the_confirmation_goes_to_the_customer_and_lists_what_was_ordered(world: WorldUnderTest) -> None:
    quote = await quoted()

    await send_confirmation.declaration.forward(step(9), send_confirmation.declaration.args(quote_id=quote.quote_id))

    (message,) = (await world.state()).mail.messages
    assert message.to == [ORDER.email]
    assert "483.00 USD" in message.body
    assert ORDER.hostname in message.body
    assert quote.quote_id in message.body


async def test_an_unknown_quote_is_refused_before_any_effect(world: WorldUnderTest) -> None:
    for tool, args in (
        (reserve_stock, reserve_stock.declaration.args(quote_id="quo_none")),
        (authorize_payment, authorize_payment.declaration.args(quote_id="quo_none")),
        (provision_cluster, provision_cluster.declaration.args(quote_id="quo_none")),
        (send_confirmation, send_confirmation.declaration.args(quote_id="quo_none")),
    ):
        with pytest.raises(ToolRefused, match="quo_none"):
            await forward(tool, step(9), args)

    assert await world.ledger() == []
