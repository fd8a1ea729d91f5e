"""The payment of an earlier saga covers one delivery, if ``once_per`` has returned it, and nobody has revoked it."""

import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any

import pytest

from countermand import Call, Countermand, CountermandError, Money, SagaRolledBack, compensable


class Shop:
    """``charges`` and ``parcels`` have the quote of each effect."""

    def __init__(self, sagas: Countermand, delivers_once_per: str | None) -> None:
        self.charges: list[str] = []
        self.parcels: list[str] = []
        priced: dict[str, Any] = {"price": lambda _: Money(amount=80, currency="eur"), "purchase": "quote"}
        once: dict[str, Any] = {"once_per": delivers_once_per} if delivers_once_per else {}

        @compensable(undo=lambda call: self.charges.remove(call.args["quote"]), once_per="{args.quote}", **priced)
        def charge(quote: str) -> None:
            """Pay for a quote."""
            self.charges.append(quote)

        def find(call: Call) -> bool:
            return call.args["quote"] in self.parcels

        @compensable(
            undo=lambda call: self.parcels.remove(call.args["quote"]),
            probe=find,
            visible_within=timedelta(milliseconds=1),
            paid_by="charge",
            **priced,
            **once,
        )
        def deliver(quote: str, to: str) -> dict[str, str]:
            """Deliver a quote."""
            self.parcels.append(quote)
            return {"to": to}

        self.charge: Any = charge
        self.deliver: Any = deliver
        self.sagas = Countermand(charge, deliver, name=uuid.uuid4().hex, settings=sagas.settings)

    async def pay(self) -> str:
        async with self.sagas.transaction() as saga:
            await self.charge.ainvoke({"quote": "q1"})
        return saga.id

    async def pay_and_deliver(self, to: str = "Oslo") -> None:
        async with self.sagas.transaction():
            await self.charge.ainvoke({"quote": "q1"})
            await self.deliver.ainvoke({"quote": "q1", "to": to})

    async def revoke(self, saga_id: str) -> None:
        await self.sagas.arevoke(saga_id, by="ada", reason="cancelled")


@pytest.fixture
async def shop(sagas: Countermand, request: pytest.FixtureRequest) -> AsyncIterator[Shop]:
    shop = Shop(sagas, getattr(request, "param", "{args.quote}"))
    async with shop.sagas:
        yield shop


async def test_an_earlier_payment_covers_one_delivery(shop: Shop) -> None:
    await shop.pay()

    await shop.pay_and_deliver()
    await shop.pay_and_deliver()

    assert (shop.charges, shop.parcels) == (["q1"], ["q1"])


async def test_a_model_is_told_to_repeat_a_payment_that_is_made_only_once(shop: Shop) -> None:
    await shop.pay()

    with pytest.raises(SagaRolledBack, match="repeat that call"):
        async with shop.sagas.transaction():
            await shop.deliver.ainvoke({"quote": "q1", "to": "Oslo"})

    assert shop.parcels == []


@pytest.mark.parametrize("shop", [None, "{args.quote} {args.to}"], indirect=True)
async def test_it_covers_no_delivery_that_could_be_made_again(shop: Shop) -> None:
    await shop.pay_and_deliver("Oslo")

    with pytest.raises(SagaRolledBack, match="don't pay again"):
        await shop.pay_and_deliver("Lima")

    assert (shop.charges, shop.parcels) == (["q1"], ["q1"])


async def test_a_delivery_that_is_gone_has_used_its_payment(shop: Shop) -> None:
    await shop.pay_and_deliver()
    shop.parcels.clear()

    with pytest.raises(SagaRolledBack, match="don't pay again"):
        await shop.pay_and_deliver()

    assert (shop.charges, shop.parcels) == (["q1"], [])


async def test_a_revoked_payment_is_made_again(shop: Shop) -> None:
    await shop.revoke(await shop.pay())

    await shop.pay_and_deliver()

    assert (shop.charges, shop.parcels) == (["q1"], ["q1"])


async def test_a_payment_is_not_revoked_while_or_after_it_covers_a_delivery(shop: Shop) -> None:
    paid = await shop.pay()

    async with shop.sagas.transaction():
        await shop.charge.ainvoke({"quote": "q1"})
        with pytest.raises(CountermandError, match="later saga"):
            await shop.revoke(paid)
        await shop.deliver.ainvoke({"quote": "q1", "to": "Oslo"})
    with pytest.raises(CountermandError, match="later saga"):
        await shop.revoke(paid)

    assert (shop.charges, shop.parcels) == (["q1"], ["q1"])
