"""Models of the inventory provider."""

from typing import Literal

from pydantic import EmailStr, Field

from order_desk.world.models.common import (
    Hostname,
    Money,
    PlanName,
    Quantity,
    Reference,
    Region,
    WireModel,
)


class Plan(WireModel):
    """A plan, with its monthly price and available units."""

    plan: PlanName
    sku: str
    price: Money
    stock: int


class Catalogue(WireModel):
    """The plans, prices and regions that can be ordered."""

    plans: list[Plan]
    load_balancer: Money
    regions: list[Region]


class QuoteRequest(WireModel):
    """An order to price."""

    plan: PlanName
    region: Region
    quantity: Quantity = 1
    load_balancers: int = Field(default=0, ge=0, le=20)
    customer_email: EmailStr
    hostname: Hostname


class LineItem(WireModel):
    """One line of a quote."""

    sku: str
    description: str
    quantity: int
    unit_amount: int
    amount: int


class Quote(QuoteRequest):
    """A priced order. It is immutable: its id is derived from its content."""

    id: str
    line_items: list[LineItem]
    total: Money


class Reserve(WireModel):
    """Reserve units of a plan."""

    plan: PlanName
    quantity: Quantity = 1
    reference: Reference = ""


class Reservation(WireModel):
    """Reserved units of a plan."""

    id: str
    status: Literal["held", "released"]
    plan: PlanName
    quantity: int
    reference: str
    key: str
    created_at: float = Field(description="Seconds since the epoch.")


class InventoryState(WireModel):
    """All of the provider's tables."""

    plans: list[Plan]
    reservations: list[Reservation]
    quotes: list[Quote]
