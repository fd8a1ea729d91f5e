"""The Stripe tools against the world's Stripe: one effect per step, whatever happens to keys and answers."""

import asyncio
from datetime import timedelta

import pytest
from pydantic import ValidationError

from countermand.saga.model.errors import ToolRefused, ToolUnavailable
from countermand.saga.model.idempotency_keys import derive_key, undo_key_of
from countermand.saga.model.pending import Pending
from countermand.saga.model.policy import Money
from countermand.saga.model.types import ProbeAnswer, StepContext
from countermand.testing.servers import until
from countermand.tools.providers.stripe.connection import client
from countermand.tools.providers.stripe.tools import (
    CaptureCardPayment,
    HoldCardPayment,
    capture_card_payment,
    hold_card_payment,
    refund_card_payment,
    release_card_payment,
)
from order_desk.testing import WorldUnderTest
from tests.support.contract import check_tool
from tests.support.providers.tool_calls import a_call, again, as_call, finished, polling, undo_of
from tests.support.providers.wires import WiresUnderTest

DAY = 24 * 60 * 60
CREATE, CAPTURE = "stripe.create_payment_intent", "stripe.capture_payment_intent"
LIST = "stripe.list_payment_intents"


async def a_hold(method: str = "pm_card_visa") -> HoldCardPayment:
    return HoldCardPayment(amount=Money(amount=18_500, currency="usd"), payment_method=method)


async def a_capture(method: str = "pm_card_visa", **part: Money) -> CaptureCardPayment:
    held = await hold_card_payment.declaration.forward(a_call(), await a_hold(method))
    return CaptureCardPayment(payment_id=held.payment_id, **part)


async def test_a_hold_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(hold_card_payment, a_hold, WiresUnderTest(world)) == []


async def test_a_capture_fulfils_the_contract(world: WorldUnderTest) -> None:
    assert await check_tool(capture_card_payment, a_capture, WiresUnderTest(world)) == []


async def refunded(world: WorldUnderTest) -> list[int | None]:
    return [one.amount for one in await world.ledger() if one.operation == "stripe.create_refund"]


@pytest.mark.parametrize("kind", ["drop", "reset", "http_500", "http_503"])
async def test_a_charge_whose_answer_was_lost_is_refunded_once(kind: str, world: WorldUnderTest) -> None:
    args, call = await a_capture(), a_call()
    await world.fault(CAPTURE, kind, effect="after", nth=1)
    with pytest.raises(ToolUnavailable):
        await capture_card_payment.declaration.forward(call, args)
    assert finished(await refund_card_payment(as_call(undo_of(call), args))).effective
    assert finished(await refund_card_payment(as_call(again(undo_of(call)), args))).effective
    assert await refunded(world) == [18_500]


async def test_a_refund_is_not_repeated_after_its_key_expired(world: WorldUnderTest) -> None:
    args, call = await a_capture(amount=Money(amount=10_000, currency="usd")), a_call()
    captured = await capture_card_payment.declaration.forward(call, args)
    assert captured.total.amount == 10_000
    await world.fault("stripe.create_refund", "drop", effect="after", nth=1)
    with pytest.raises(ToolUnavailable):
        await refund_card_payment(as_call(undo_of(call), args, captured))
    await world.advance_clock(3 * DAY)
    undone = finished(await refund_card_payment(as_call(again(undo_of(call)), args, captured)))
    assert undone.effective
    assert await refunded(world) == [10_000]


async def test_a_hold_without_a_result_is_found_after_its_key_expired(world: WorldUnderTest) -> None:
    args, call = await a_hold(), a_call()
    await hold_card_payment.declaration.forward(call, args)
    await world.advance_clock(2 * DAY)
    # An older payment is not in the list of recent ones, only in the search index.
    await world.fault(LIST, "stale", delay_s=3600)
    assert finished(await release_card_payment(as_call(undo_of(call), args))).effective
    assert await world.active_effects() == []


async def a_hold_that_shows_late(world: WorldUnderTest) -> tuple[HoldCardPayment, StepContext]:
    """Stripe answers 500, and rolls the request forward later. Until the faults are cleared, no list has its hold."""
    args, call = await a_hold(), a_call()
    await world.fault(CREATE, "http_500", effect="after", nth=1)
    await world.fault(LIST, "stale", delay_s=3600)
    with pytest.raises(ToolUnavailable):
        await hold_card_payment.declaration.forward(call, args)
    return args, call


async def test_a_card_is_not_held_again_after_a_stored_server_error(world: WorldUnderTest) -> None:
    args, call = await a_hold_that_shows_late(world)
    with pytest.raises(ToolUnavailable):
        await hold_card_payment.declaration.forward(again(call), args)

    await world.clear_faults()
    held = await hold_card_payment.declaration.forward(again(again(call)), args)

    assert [effect.id for effect in await world.active_effects()] == [held.payment_id]


async def test_an_undo_waits_for_the_hold_of_a_stored_server_error(world: WorldUnderTest) -> None:
    args, call = await a_hold_that_shows_late(world)
    waiting = await release_card_payment(as_call(undo_of(call), args))
    assert isinstance(waiting, Pending)
    poll = as_call(polling(call, waiting), args)
    assert await release_card_payment(poll) == waiting

    await world.clear_faults()

    assert finished(await release_card_payment(poll)).effective
    assert await world.active_effects() == []


async def test_a_capture_with_a_stored_server_error_is_retried_with_the_next_key(world: WorldUnderTest) -> None:
    args, call = await a_capture(), a_call()
    await world.fault(CAPTURE, "http_500", nth=1)
    with pytest.raises(ToolUnavailable):
        await capture_card_payment.declaration.forward(call, args)
    captured = await capture_card_payment.declaration.forward(again(call), args)
    assert await capture_card_payment.declaration.forward(again(again(call)), args) == captured
    assert [one.key for one in await world.ledger() if one.operation == CAPTURE] == [derive_key(call.key, "2")]
    assert finished(await refund_card_payment(as_call(undo_of(call), args))).effective


async def test_an_undo_waits_for_the_capture_of_a_stored_server_error_until_its_hold_is_gone(
    world: WorldUnderTest,
) -> None:
    args, call = await a_capture(), a_call()
    await world.fault(CAPTURE, "http_500", nth=1)
    with pytest.raises(ToolUnavailable):
        await capture_card_payment.declaration.forward(call, args)
    waiting = await refund_card_payment(as_call(undo_of(call), args))
    assert isinstance(waiting, Pending)

    await client().v1.payment_intents.cancel_async(args.payment_id)

    poll = as_call(polling(call, waiting), args)
    assert not finished(await refund_card_payment(poll)).effective


@pytest.mark.parametrize("operation", [CREATE, "stripe.cancel_payment_intent"])
async def test_an_undo_stops_a_late_hold_despite_a_server_error_of_its_own(
    operation: str, world: WorldUnderTest
) -> None:
    args, call = await a_hold(), a_call()
    await world.fault(operation, "http_500", nth=1)
    with pytest.raises(ToolUnavailable):
        await release_card_payment(as_call(undo_of(call), args))

    assert not finished(await release_card_payment(as_call(again(undo_of(call)), args))).effective
    with pytest.raises(ToolUnavailable):
        await hold_card_payment.declaration.forward(call, args)
    assert await world.active_effects() == []


async def test_an_error_on_a_later_page_is_handled_like_any_other(world: WorldUnderTest) -> None:
    args, call = await a_hold(), a_call()
    held = await hold_card_payment.declaration.forward(call, args)
    for number in range(100):
        await client().v1.payment_intents.create_async({"amount": 100 + number, "currency": "usd"})
    await world.fault(LIST, "http_429", nth=2, retry_after_s=7)
    assert hold_card_payment.declaration.probe is not None

    with pytest.raises(ToolUnavailable) as limited:
        await hold_card_payment.declaration.probe(call, args)

    assert limited.value.retry_after == timedelta(seconds=7)
    assert (await hold_card_payment.declaration.probe(call, args)).result == held


async def test_an_undo_waits_for_a_charge_that_is_still_in_progress(world: WorldUnderTest) -> None:
    args, call = await a_hold(), a_call()
    fault = await world.fault(CREATE, "slow", nth=1, delay_s=3)
    late = asyncio.ensure_future(hold_card_payment.declaration.forward(call, args))
    await until(lambda: world.fired(fault))
    with pytest.raises(ToolUnavailable) as waiting:
        await release_card_payment(as_call(undo_of(call), args))
    assert waiting.value.retry_after
    await late
    assert finished(await release_card_payment(as_call(again(undo_of(call)), args))).effective
    assert await world.active_effects() == []


async def test_a_declined_card_is_refused_and_leaves_nothing(world: WorldUnderTest) -> None:
    args, call = await a_hold("pm_card_visa_chargeDeclinedInsufficientFunds"), a_call()
    with pytest.raises(ToolRefused, match="declined"):
        await hold_card_payment.declaration.forward(call, args)
    assert not finished(await release_card_payment(as_call(undo_of(call), args))).effective
    assert await world.ledger() == []


async def test_disputed_and_refunded_payments_are_told_apart() -> None:
    disputed, call = await a_capture("pm_card_createDispute"), a_call()
    captured = await capture_card_payment.declaration.forward(call, disputed)
    with pytest.raises(ToolRefused, match="charged back"):
        await refund_card_payment(as_call(undo_of(call), disputed, captured))

    args, first = await a_capture(), a_call()
    captured = await capture_card_payment.declaration.forward(first, args)
    await refund_card_payment(as_call(undo_of(first), args, captured))
    by_hand = first.model_copy(update={"key": undo_key_of(first.step_key, ":by-hand")})
    undone = finished(await refund_card_payment(as_call(by_hand, args, captured)))
    assert (undone.effective, undone.detail) == (False, "it was already refunded")


async def test_the_rate_limit_is_respected(world: WorldUnderTest) -> None:
    await world.fault(CREATE, "http_429", nth=1, retry_after_s=7)
    with pytest.raises(ToolUnavailable) as limited:
        await hold_card_payment.declaration.forward(a_call(), await a_hold())
    assert limited.value.retry_after is not None
    assert limited.value.retry_after.total_seconds() == 7


async def test_the_probe_reports_what_landed(world: WorldUnderTest) -> None:
    args, call = await a_hold(), a_call()
    assert hold_card_payment.declaration.probe is not None
    assert (await hold_card_payment.declaration.probe(call, args)).answer is ProbeAnswer.NOT_LANDED
    held = await hold_card_payment.declaration.forward(call, args)
    assert (await hold_card_payment.declaration.probe(call, args)).result == held
    assert len(await world.ledger()) == 1


async def test_a_part_in_another_currency_is_not_captured(world: WorldUnderTest) -> None:
    with pytest.raises(ToolRefused, match="holds USD"):
        await capture_card_payment.declaration.forward(
            a_call(), await a_capture(amount=Money(amount=5000, currency="jpy"))
        )
    assert CAPTURE not in await world.operations()


@pytest.mark.parametrize("amount", [100.0, "100", True])
def test_an_amount_that_is_no_integer_is_refused(amount: object) -> None:
    with pytest.raises(ValidationError, match=r"amount\.amount\s+Input should be a valid integer"):
        CaptureCardPayment.model_validate({"payment_id": "pi_1", "amount": {"amount": amount, "currency": "usd"}})
