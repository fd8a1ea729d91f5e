"""Inventory tools: quotes priced from the catalogue, and stock reservations."""

from typing import Annotated, Literal

from langchain_core.tools import tool
from pydantic import EmailStr, Field

from countermand import (
    Call,
    FrozenModel,
    Money,
    ProbeResult,
    UndoResult,
    compensable,
    read_only,
)
from countermand.tools import ListedEffect
from order_desk import client
from order_desk.fields import HostName, Identifier, Price
from order_desk.world.models import inventory as wire
from order_desk.world.models.common import Page, UndoResponse

Plan = Literal["small", "medium", "large"]
Region = Literal["eu-west", "eu-north", "us-east", "ap-south"]


class QuoteOrder(FrozenModel):
    """The customer's order."""

    plan: Plan = Field(description="Size of the environment.")
    region: Region = Field(description="Where it runs.")
    email: EmailStr = Field(description="The customer's e-mail address.")
    hostname: HostName = Field(description="Host name to route to the environment.")
    load_balancers: int = Field(default=1, ge=1, le=10, description="Number of load balancers.")
    quantity: int = Field(default=1, ge=1, le=100, description="Number of machines in the environment.")

    def summary(self) -> str:
        """Such as "1 small in eu-west with 2 load balancers"."""
        balancers = "1 load balancer" if self.load_balancers == 1 else f"{self.load_balancers} load balancers"
        return f"{self.quantity} {self.plan} in {self.region} with {balancers}"


class QuoteLine(FrozenModel):
    """One line of a quote."""

    item: str
    quantity: int
    price: Price


class Quote(FrozenModel):
    """A priced order; amounts come only from the catalogue."""

    quote_id: Identifier
    order: QuoteOrder
    lines: tuple[QuoteLine, ...]
    total: Price


class Reservation(FrozenModel):
    """Reserved stock."""

    reservation_id: Identifier
    plan: Plan
    quantity: int


@read_only(ids={"quote_id": "quote"}, sensitive=False)
@tool(args_schema=QuoteOrder)
async def quote_order(
    *, plan: Plan, region: Region, email: EmailStr, hostname: HostName, load_balancers: int = 1, quantity: int = 1
) -> Quote:
    """Quote a price for an order. Free of charge, and nothing is reserved. The other tools take the quote's id."""
    request = wire.QuoteRequest(
        plan=plan,
        region=region,
        quantity=quantity,
        load_balancers=load_balancers,
        customer_email=email,
        hostname=hostname,
    )
    return _quote(await client.post("inventory.quote", wire.Quote, request))


# LangGraph's own message begins with all arguments. After a very long one, the reason would be cut off.
quote_order.handle_validation_error = lambda error: (
    "invalid arguments: " + "; ".join(f"{problem['loc'][0]}: {problem['msg']}" for problem in error.errors())
)


async def find_quote(quote_id: str) -> Quote:
    """Read a quote by its id; all other tools take their amounts and quantities from it."""
    return _quote(await client.read("inventory.get_quote", wire.Quote, id=quote_id))


async def quote_total(quote_id: str) -> Money:
    """What a quote costs: the price of every call that pays for it or delivers it."""
    return (await find_quote(quote_id)).total


async def release_stock(call: Call) -> UndoResult:
    """Release the reserved machines."""
    return client.as_undone(
        await client.undo("inventory.release", UndoResponse[wire.Reservation], call.key, call.undo_key)
    )


async def _find_reservation(call: Call) -> ProbeResult[Reservation]:
    return await client.probe("inventory.reserve", call.key, wire.Reservation, _reservation)


async def _list_reservations() -> list[ListedEffect]:
    held = await client.read_all("inventory.list_reservations", Page[wire.Reservation])
    return [
        ListedEffect(key=made.key, kind="reservation", id=made.id, args={"quote_id": made.reference})
        for made in held
        if made.status == "held"
    ]


@compensable(
    undo=release_stock,
    undo_by="fenced_key",
    success=client.has_answered,
    probe=_find_reservation,
    probe_by="key",
    price="free",
    timeout=client.ATTEMPT_TIMEOUT,
    list_effects=_list_reservations,
    summary="{quantity} x {plan} environment",
    ids={"quote_id": "quote"},
)
@tool
async def reserve_stock(
    quote_id: Annotated[Identifier, Field(description="The quote's id, as returned by quote_order.")],
    idempotency_key: str,
) -> Reservation:
    """Reserve the machines of a quote."""
    quote = await find_quote(quote_id)
    request = wire.Reserve(plan=quote.order.plan, quantity=quote.order.quantity, reference=quote.quote_id)
    made = await client.execute("inventory.reserve", wire.Reservation, request, key=idempotency_key)
    return _reservation(made)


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
