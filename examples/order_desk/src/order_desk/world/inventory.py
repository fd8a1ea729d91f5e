"""Inventory provider: catalogue, quotes and stock reservations."""

from sqlalchemy import select
from sqlalchemy.orm import Mapped, Session, mapped_column
from sqlalchemy.schema import CheckConstraint

from order_desk.world import catalogue
from order_desk.world.database import Base, ResourceRow
from order_desk.world.errors import ApiError, missing
from order_desk.world.idempotency import probe
from order_desk.world.ledger import ActiveEffect
from order_desk.world.models.common import ById, Money, Nothing, PlanName, ProbeRequest, Undo, UndoResponse
from order_desk.world.models.inventory import (
    Catalogue,
    InventoryState,
    Plan,
    Quote,
    QuoteRequest,
    Reservation,
    Reserve,
)
from order_desk.world.operations import (
    Call,
    Provider,
    all_rows,
    effect,
    get_and_list,
    read,
    resource_id,
    undo_target,
)


class StockRow(Base, kw_only=True):
    """Available units of a plan. A database constraint keeps them from going below zero."""

    __tablename__ = "stock"
    __table_args__ = (CheckConstraint("units >= 0", name="stock_never_negative"),)

    plan: Mapped[PlanName] = mapped_column(primary_key=True)
    units: Mapped[int]


class ReservationRow(ResourceRow, kw_only=True):
    """Reserved units."""

    __tablename__ = "reservations"

    status: Mapped[str]
    plan: Mapped[PlanName]
    quantity: Mapped[int]
    reference: Mapped[str]


class QuoteRow(Base, kw_only=True):
    """A quote; immutable."""

    __tablename__ = "quotes"

    id: Mapped[str] = mapped_column(primary_key=True)
    content: Mapped[str]


def set_stock(session: Session, stock: dict[PlanName, int]) -> None:
    """Set the available units per plan."""
    for plan, units in stock.items():
        session.merge(StockRow(plan=plan, units=units))


def show_catalogue(call: Call, _body: Nothing) -> Catalogue:
    """The plans, regions and prices that can be ordered."""
    return Catalogue(
        plans=_plans(call.session),
        load_balancer=Money(amount=catalogue.LOAD_BALANCER_PRICE, currency=catalogue.CURRENCY),
        regions=list(catalogue.REGIONS),
    )


def quote(call: Call, body: QuoteRequest) -> Quote:
    """Price an order."""
    priced = catalogue.price(body)
    call.session.merge(QuoteRow(id=priced.id, content=priced.model_dump_json()))
    return priced


def get_quote(call: Call, body: ById) -> Quote:
    """One quote."""
    row = call.session.get(QuoteRow, body.id)
    if row is None:
        raise missing("quote", body.id)
    return Quote.model_validate_json(row.content)


def reserve(call: Call, body: Reserve) -> Reservation:
    """Reserve units from stock."""
    stock = call.session.get_one(StockRow, body.plan)
    if stock.units < body.quantity:
        raise ApiError(409, "out_of_stock", f"quantity: {body.quantity} {body.plan} requested, {stock.units} in stock.")
    stock.units -= body.quantity
    row = ReservationRow(
        id=resource_id("res", call),
        key=call.key,
        created_at=call.now,
        status="held",
        plan=body.plan,
        quantity=body.quantity,
        reference=body.reference,
    )
    call.session.add(row)
    call.record("do", "reservation", row.id)
    return Reservation.model_validate(row)


def release(call: Call, body: Undo) -> UndoResponse[Reservation]:
    """Return reserved units to stock."""
    row = undo_target(call, ReservationRow, "reservation", body)
    if row is None or row.status == "released":
        return UndoResponse[Reservation](outcome="noop", result=None)
    row.status = "released"
    call.session.get_one(StockRow, row.plan).units += row.quantity
    call.record("undo", "reservation", row.id)
    return UndoResponse[Reservation](outcome="done", result=Reservation.model_validate(row))


def tables(session: Session) -> InventoryState:
    """All of the provider's tables."""
    return InventoryState(
        plans=_plans(session),
        reservations=[Reservation.model_validate(row) for row in all_rows(session, ReservationRow)],
        quotes=[Quote.model_validate_json(row.content) for row in session.scalars(select(QuoteRow))],
    )


def active_effects(session: Session) -> list[ActiveEffect]:
    """Reservations that are not released."""
    return [
        ActiveEffect(provider="inventory", kind="reservation", id=row.id, key=row.key)
        for row in all_rows(session, ReservationRow)
        if row.status == "held"
    ]


def _plans(session: Session) -> list[Plan]:
    units = {row.plan: row.units for row in session.scalars(select(StockRow))}
    return [
        Plan(
            plan=plan,
            sku=catalogue.sku(plan),
            price=Money(amount=amount, currency=catalogue.CURRENCY),
            stock=units[plan],
        )
        for plan, amount in catalogue.PRICES.items()
    ]


PROVIDER = Provider(
    name="inventory",
    operations=(
        effect("inventory.reserve", Reserve, reserve),
        effect("inventory.release", Undo, release, undoes=("inventory.reserve",)),
        read("inventory.catalog", Nothing, show_catalogue),
        read("inventory.quote", QuoteRequest, quote, method="POST"),
        read("inventory.get_quote", ById, get_quote),
        *get_and_list("inventory", "reservation", ReservationRow, Reservation),
        read("inventory.probe", ProbeRequest, probe),
    ),
    active_effects=active_effects,
)
