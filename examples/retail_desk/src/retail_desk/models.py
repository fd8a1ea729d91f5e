"""The data model: products, customers and orders. Amounts are in cents."""

from typing import Annotated, Literal

from pydantic import Field

from countermand import FrozenModel

OrderId = Annotated[str, Field(description="The order's id, with its number sign: #W0000000.")]
ItemIds = Annotated[tuple[str, ...], Field(min_length=1, max_length=50)]
"""Repeat an id to select the same item more than once."""

CATALOGUE_ITEMS = {"item_ids": None, "new_item_ids": None}
"""The ids of items are the shop's, not a customer's: anyone may use them."""

Options = dict[str, str]


class Variant(FrozenModel):
    """A product in a specific colour, size, and so on."""

    item_id: str
    product_id: str
    name: str
    options: Options
    price: int = Field(description="Cents.")
    available: bool


class Address(FrozenModel):
    """A postal address."""

    address1: str = Field(min_length=1)
    address2: str
    city: str = Field(min_length=1)
    state: str
    country: str = Field(min_length=1)
    zip: str = Field(min_length=1)


class User(FrozenModel):
    """A customer."""

    user_id: str
    first_name: str
    last_name: str
    email: str
    address: Address


class PaymentMethod(FrozenModel):
    """A payment method. ``balance`` is the balance of a gift card in cents; other methods have none."""

    payment_method_id: str
    user_id: str
    source: Literal["gift_card", "credit_card", "paypal"]
    brand: str | None = None
    last_four: str | None = None
    balance: int | None = None


class Line(FrozenModel):
    """One ordered item, at the price when it was ordered (cents)."""

    name: str
    product_id: str
    item_id: str
    price: int
    options: Options


class Payment(FrozenModel):
    """A payment or refund, in cents."""

    transaction_type: Literal["payment", "refund"]
    amount: int = Field(ge=0)
    payment_method_id: str


class Fulfillment(FrozenModel):
    """Shipped items and their tracking ids."""

    tracking_id: tuple[str, ...]
    item_ids: tuple[str, ...]


class Order(FrozenModel):
    """An order, with any cancellation, return or exchange."""

    order_id: str
    user_id: str
    status: str
    address: Address
    items: tuple[Line, ...]
    fulfillments: tuple[Fulfillment, ...]
    payment_history: tuple[Payment, ...]
    cancel_reason: str | None = None
    return_items: tuple[str, ...] | None = None
    return_payment_method_id: str | None = None
    exchange_items: tuple[str, ...] | None = None
    exchange_new_items: tuple[str, ...] | None = None
    exchange_payment_method_id: str | None = None
    exchange_price_difference: int | None = None


class Handover(FrozenModel):
    """A conversation waiting for a person."""

    handover_id: str
    summary: str
