"""examples/shop on a real django-oscar, judged by its database and the payment ledger."""

import random
from collections.abc import AsyncGenerator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from uuid import uuid4

import pytest

from benchmarks.oscar.books import Books, Order, advance
from benchmarks.oscar.run import draw_lines, new_trial
from countermand.testing.servers import servers_group
from examples.shop.with_shop import serve
from tests.support.commands import Commands

each_status = pytest.mark.parametrize(
    ("status", "has_shipped"),
    [("Pending", False), ("Processing", False), ("Cancelled", False), ("Shipped", True), ("Delivered", True)],
)


@dataclass(frozen=True)
class Customer:
    name: str
    commands: Commands
    books: Books

    async def say(self, *messages: str) -> str:
        logged_in = replace(self.commands, environment=self.commands.environment | {"LOGNAME": self.name})
        ran = await logged_in.run("chat", "--session", self.name, "--yes", piped="\n".join(messages) + "\n")
        said = ran.out + ran.err
        print(said)  # noqa: T201 - shown if the test fails
        return " ".join(said.split())

    @property
    def cart(self) -> dict[str, int]:
        return self.books.carts().get(self.name, {})

    @property
    def orders(self) -> list[tuple[dict[str, int], list[int]]]:
        """The goods and the payments of each live order."""
        return [(order.goods, order.payments) for order in self._orders()]

    def order_becomes(self, status: str) -> None:
        (order,) = self._orders()
        advance(self.commands.environment["SHOP_URL"], order, status)

    def _orders(self) -> list[Order]:
        return [order for order in self.books.orders() if order.customer == self.name]


@pytest.fixture(scope="module")
async def commands(tmp_path_factory: pytest.TempPathFactory) -> AsyncGenerator[Commands]:
    folder = tmp_path_factory.mktemp("shop")
    with serve(folder, servers_group()) as variables:
        async with Commands(folder / "state").up():
            yield Commands(folder / "state", variables, cold=True)


@pytest.fixture
def customer(commands: Commands) -> Iterator[Customer]:
    books = Books(commands.folder.parent)
    stray = books.stray_payments()
    yield Customer(f"user-{uuid4().hex[:8]}", commands, books)
    assert (books.stray_payments(), books.wrong_stock()) == (stray, [])


@pytest.mark.gate
async def test_a_declined_card_costs_neither_the_cart_nor_the_coupon(customer: Customer) -> None:
    said = await customer.say("2 lamps", "1 rug", "coupon WELCOME", "pay with tok_decline")

    assert "declined" in said
    assert (customer.cart, customer.orders) == ({"lamp": 2, "rug": 1, "WELCOME": 1}, [])

    await customer.say("pay with tok_visa")

    assert (customer.cart, customer.orders) == ({}, [({"lamp": 2, "rug": 1}, [15300])])


async def test_only_a_command_orders_or_pays(customer: Customer) -> None:
    await customer.say("2 lamps", "what is an invoice?", "don't pay with tok_visa")

    assert (customer.cart, customer.orders) == ({"lamp": 2}, [])


async def test_goods_that_are_sold_out_at_checkout_are_refunded(customer: Customer) -> None:
    await customer.say("15 vases, coupon WELCOME")
    await Customer("faster", customer.commands, customer.books).say("15 vases, pay with tok_visa")

    assert "sold out" in await customer.say("pay with tok_visa")
    assert (customer.cart, customer.orders) == ({"vase": 15, "WELCOME": 1}, [])


@each_status
async def test_undo_cancels_and_refunds_unless_the_order_has_shipped(
    customer: Customer, status: str, has_shipped: bool
) -> None:
    await customer.say("2 lamps, coupon WELCOME, pay with tok_visa")
    customer.order_becomes(status)

    await customer.say("/undo")

    assert (customer.cart, customer.orders) == ({}, [({"lamp": 2}, [7200])] if has_shipped else [])


@each_status
async def test_undo_refunds_a_later_payment_unless_the_order_has_shipped(
    customer: Customer, status: str, has_shipped: bool
) -> None:
    await customer.say("2 lamps, order on invoice", "pay the invoice with tok_visa")
    assert customer.orders == [({"lamp": 2}, [8000])]
    customer.order_becomes(status)

    await customer.say("/undo")

    assert customer.orders == ([] if status == "Cancelled" else [({"lamp": 2}, [8000] if has_shipped else [])])

    await customer.say("/undo")

    assert (customer.cart, customer.orders) == ({}, [({"lamp": 2}, [8000])] if has_shipped else [])


async def test_undo_restores_the_cart_of_earlier_messages_and_frees_its_coupon(customer: Customer) -> None:
    await customer.say("1 lamp, coupon WELCOME", "1 rug, pay with tok_visa", "/undo")

    assert (customer.cart, customer.orders) == ({"lamp": 1, "WELCOME": 1}, [])

    await customer.say("pay with tok_visa")

    assert customer.orders == [({"lamp": 1}, [3600])]


async def test_undo_restores_a_quantity_that_the_message_of_an_order_has_changed(customer: Customer) -> None:
    await customer.say("1 lamp", "2 lamps, pay with tok_visa", "/undo")

    assert (customer.cart, customer.orders) == ({"lamp": 1}, [])


def test_a_batch_survives_faults_and_a_kill_and_its_revocation_spares_shipped_orders(tmp_path: Path) -> None:
    chance = random.Random(0)  # noqa: S311 - no secret
    lines = draw_lines(10, chance)
    with new_trial(tmp_path, chance, servers_group()) as trial:
        assert trial.run_batch("countermand", lines, 32) == {"ordered and paid": 8, "declined or sold out": 2}

        trial.ship_some()

        assert trial.revoke() == {"shipped, still paid": 4, "not shipped, cancelled": 4}
