"""Stripe's documented behaviour for refunds, tested against the simulator over HTTP."""

from tests.support.providers.world_caller import Caller, error, outcome
from tests.support.shared_cases import read_json
from tests.system.demo.world.stripe_cases import Coverage, authorized, captured, only_payment, only_refund

_COVERAGE = Coverage(read_json("stripe/stripe_behaviours.json"), "ref-")
covers = _COVERAGE.covers


def test_every_documented_behaviour_has_a_test() -> None:
    _COVERAGE.check_all()


@covers("ref-01")
async def test_a_second_full_refund_under_another_key_is_an_error(world: Caller) -> None:
    payment = await captured(world)
    assert outcome(await world.post("payments.refund", "r1", id=payment.id)) == "done"

    second = await world.post("payments.refund", "r2", id=payment.id)

    assert (error(second).type, error(second).code) == ("invalid_request_error", "charge_already_refunded")
    assert (await only_payment(world)).amount_refunded == 1000


@covers("ref-02")
async def test_two_equal_partial_refunds_with_different_keys_both_succeed(world: Caller) -> None:
    payment = await captured(world)

    for key in ("r1", "r2"):
        assert outcome(await world.post("payments.refund", key, id=payment.id, amount=400)) == "done"

    assert (await only_payment(world)).amount_refunded == 800
    assert [effect.amount for effect in await world.active_effects()] == [200]


@covers("ref-03")
async def test_refunds_cannot_exceed_the_charge(world: Caller) -> None:
    payment = await captured(world)
    await world.post("payments.refund", "r1", id=payment.id, amount=700)

    too_much = await world.post("payments.refund", "r2", id=payment.id, amount=301)

    assert error(too_much).code == "amount_too_large"
    assert (await only_payment(world)).amount_refunded == 700


@covers("ref-04")
async def test_a_refund_can_succeed_and_fail_later_and_the_ledger_shows_it(world: Caller) -> None:
    payment = await captured(world, token="tok_refund_fails_later")  # noqa: S106 - a test card
    await world.post("payments.refund", "r", id=payment.id)
    assert (await only_refund(world)).status == "succeeded"
    assert await world.active_effects() == []

    await world.advance_clock(61)

    assert (await only_refund(world)).status == "failed"
    assert (await only_payment(world)).amount_refunded == 0
    assert [effect.amount for effect in await world.active_effects()] == [1000]
    assert [row[0] for row in await world.effects()][-1] == "payments.refund_failed"


@covers("ref-05")
async def test_a_refund_can_be_pending_and_succeed_later(world: Caller) -> None:
    payment = await captured(world, token="tok_refund_succeeds_later")  # noqa: S106 - a test card
    await world.post("payments.refund", "r", id=payment.id)
    assert (await only_refund(world)).status == "pending"

    await world.advance_clock(61)

    assert (await only_refund(world)).status == "succeeded"


@covers("ref-06")
async def test_a_refund_waits_for_the_balance(world: Caller) -> None:
    payment = await captured(world)
    await world.seed(refunds_held=True)
    await world.post("payments.refund", "r", id=payment.id)
    await world.advance_clock(86_400)
    assert (await only_refund(world)).status == "pending"

    await world.seed(refunds_held=False)

    assert (await only_refund(world)).status == "succeeded"


@covers("ref-07")
async def test_a_refund_cannot_name_another_card(world: Caller) -> None:
    payment = await captured(world)

    answer = await world.post("payments.refund", "r", id=payment.id, token="tok_other")  # noqa: S106 - a test card

    assert answer.status_code == 422
    assert "token" in error(answer).message


@covers("ref-08")
async def test_a_refund_cannot_be_cancelled(world: Caller) -> None:
    payment = await captured(world)
    await world.post("payments.refund", "r", id=payment.id)

    answer = await world.post("payments.cancel_refund", "c", id=(await only_refund(world)).id)

    assert answer.status_code == 404
    assert (await only_payment(world)).amount_refunded == 1000


@covers("ref-09")
async def test_an_uncaptured_payment_is_voided_and_not_refunded(world: Caller) -> None:
    payment = await authorized(world)

    wrong_verb = await world.post("payments.refund", "r", original_key="auth")
    right_verb = await world.post("payments.void", "v", id=payment.id)

    assert error(wrong_verb).code == "payment_not_captured"
    assert outcome(right_verb) == "done"
    assert (await world.state()).payments.refunds == []
    assert await world.active_effects() == []
