"""A quote is paid once per order: a second payment is refused while the first is authorized or captured."""

import asyncio

import httpx2

from tests.support.providers.world_caller import Caller, error, outcome


async def authorize(world: Caller, key: str, *, order: str = "chat/t1", reference: str = "quo_1") -> httpx2.Response:
    return await world.post("payments.authorize", key, amount=1000, currency="usd", reference=reference, order=order)


async def test_a_second_payment_for_the_same_quote_is_refused_with_the_first_ones_id(world: Caller) -> None:
    first = await authorize(world, "a")
    again = error(await authorize(world, "b"))

    assert again.code == "order_already_paid"
    assert first.json()["id"] in again.message
    assert (await authorize(world, "a")).json() == first.json()
    assert [key for _, key in await world.effects()] == ["a"]


async def test_other_quotes_and_other_orders_are_paid_separately(world: Caller) -> None:
    await authorize(world, "a")

    assert (await authorize(world, "b", reference="quo_2")).status_code == 200
    assert (await authorize(world, "c", order="chat/t2")).status_code == 200
    assert (await authorize(world, "d", order="")).status_code == 200
    assert (await authorize(world, "e", order="")).status_code == 200


async def test_a_captured_payment_blocks_another_until_it_is_fully_refunded(world: Caller) -> None:
    made = (await authorize(world, "a")).json()["id"]
    await world.post("payments.capture", "capture", payment_id=made)
    assert error(await authorize(world, "b")).code == "order_already_paid"

    await world.post("payments.refund", "part", id=made, amount=400)
    assert error(await authorize(world, "c")).code == "order_already_paid"

    await world.post("payments.refund", "rest", id=made)
    assert (await authorize(world, "d")).status_code == 200


async def test_a_voided_or_declined_payment_does_not_block_another(world: Caller) -> None:
    declined = {"amount": 1000, "currency": "usd", "reference": "quo_1", "order": "chat/t1", "token": "tok_decline"}
    assert error(await world.post("payments.authorize", "a", **declined)).type == "card_error"
    assert (await authorize(world, "b")).status_code == 200
    assert outcome(await world.post("payments.void", "b:undo", original_key="b")) == "done"

    assert (await authorize(world, "c")).status_code == 200


async def test_of_many_concurrent_payments_one_succeeds(world: Caller) -> None:
    answers = await asyncio.gather(*(authorize(world, f"key-{no}") for no in range(20)))

    assert sorted(answer.status_code for answer in answers) == [200, *[400] * 19]
    assert len(await world.active_effects()) == 1
