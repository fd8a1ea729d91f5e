"""Inventory tools: quotes priced from the catalogue, and stock reservations."""

from typing import Literal, Protocol

from pydantic import EmailStr, Field

from countermand import (
    Frozen,
    Guarantees,
    Money,
    Monitoring,
    Probed,
    StepContext,
    Undone,
    compensable,
    read_only,
)
from countermand.tools import ListedEffect
from order_desk import client
from order_desk.fields import HostName, Identifier
from order_desk.world.models import inventory as wire
from order_desk.world.models.common import Page, UndoResult

Plan = Literal["small", "medium", "large"]
Region = Literal["eu-west", "eu-north", "us-east", "ap-south"]


class QuoteOrder(Frozen):
    """The customer's order."""

    plan: Plan = Field(description="Size of the environment.")
    region: Region = Field(description="Where it runs.")
    email: EmailStr = Field(description="The customer's e-mail address.")
    hostname: HostName = Field(description="Host name to route to the environment.")
    load_balancers: int = Field(default=1, ge=1, le=10, description="Number of load balancers.")
    quantity: int = Field(default=1, ge=1, le=100, description="Number of machines in the environment.")


class QuoteLine(Frozen):
    """One line of a quote."""

    item: str
    quantity: int
    price: Money


class Quote(Frozen):
    """A priced order; amounts come only from the catalogue."""

    quote_id: Identifier
    order: QuoteOrder
    lines: tuple[QuoteLine, ...]
    total: Money


class ForQuote(Protocol):
    """The arguments of a call for a quote."""

    @property
    def quote_id(self) -> str:
        """The quote's id."""
        ...


class ReserveStock(Frozen):
    """Reserve the quote's machines."""

    quote_id: Identifier = Field(description="The quote's id, as returned by quote_order.")


class Reservation(Frozen):
    """Reserved stock."""

    reservation_id: Identifier
    plan: Plan
    quantity: int


@read_only
async def quote_order(_call: StepContext, args: QuoteOrder) -> Quote:
    """Quote a price for an order. Free of charge, and nothing is reserved. The other tools take the quote's id."""
    request = wire.QuoteRequest(
        plan=args.plan,
        region=args.region,
        quantity=args.quantity,
        load_balancers=args.load_balancers,
        customer_email=args.email,
        hostname=args.hostname,
    )
    return _quote(await client.query("inventory.quote", wire.Quote, request))


async def find_quote(quote_id: str) -> Quote:
    """Read a quote by its id; all other tools take their amounts and quantities from it."""
    return _quote(await client.read("inventory.get_quote", wire.Quote, id=quote_id))


async def quote_total(args: ForQuote) -> Money:
    """What a quote costs: the price of every call that pays for it or delivers it."""
    return (await find_quote(args.quote_id)).total


async def release_stock(call: StepContext, _args: ReserveStock, _result: Reservation | None) -> Undone:
    """Release the reserved machines."""
    return client.as_undone(await client.undo("inventory.release", call, UndoResult[wire.Reservation]))


async def _find_reservation(call: StepContext, _args: ReserveStock) -> Probed[Reservation]:
    return await client.probe("inventory.reserve", call, wire.Reservation, _reservation)


async def _list_reservations() -> list[ListedEffect]:
    held = await client.read_all("inventory.list_reservations", Page[wire.Reservation])
    return [
        ListedEffect(key=made.key, kind="reservation", id=made.id, args={"quote_id": made.reference})
        for made in held
        if made.status == "held"
    ]


@compensable(
    undo=release_stock,
    probe=_find_reservation,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
    monitoring=Monitoring(
        list_effects=_list_reservations,
        summary="{quantity} x {plan} environment",
    ),
)
async def reserve_stock(call: StepContext, args: ReserveStock) -> Reservation:
    """Reserve the machines of a quote."""
    quote = await find_quote(args.quote_id)
    request = wire.Reserve(plan=quote.order.plan, quantity=quote.order.quantity, reference=quote.quote_id)
    return _reservation(await client.forward("inventory.reserve", call, wire.Reservation, request))


def _quote(quote: wire.Quote) -> Quote:
    return Quote(
        quote_id=quote.id,
        order=QuoteOrder(
            plan=quote.plan,
            region=quote.region,
            email=quote.customer_email,
            hostname=quote.hostname,
            load_balancers=quote.load_balancers,
            quantity=quote.quantity,
        ),
        lines=tuple(
            QuoteLine(
                item=line.description,
                quantity=line.quantity,
                price=Money(amount=line.amount, currency=quote.total.currency),
            )
            for line in quote.line_items
        ),
        total=Money(amount=quote.total.amount, currency=quote.total.currency),
    )


def _reservation(made: wire.Reservation) -> Reservation:
    return Reservation(reservation_id=made.id, plan=made.plan, quantity=made.quantity)
