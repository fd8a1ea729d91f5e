"""The agent's tools and their undos. docs/guides/shop.md explains each choice."""

from datetime import timedelta
from typing import Any

from langgraph.config import get_config
from pydantic import NonNegativeInt
from shop_api import Json, Refused, Shop, amount_paid, charge, find_payment, refund

from countermand import Call, Matches, ProbeResult, compensable, read_only, restorable
from countermand.tools import ProbeAnswer

COMMON: dict[str, Any] = {
    "locks": "cart:{principal.user}",  # one customer's runs take turns
    "refusals": [Refused],
    # These two are facts about your servers: if they are too short, a resend can double a write.
    "lands_within": timedelta(seconds=15),
    "visible_within": timedelta(seconds=0),
    "timeout": timedelta(seconds=45),
}


def shop(call: Call | None = None) -> Shop:
    """The shop of the signed-in customer, whom the model can't choose. An undo has no run, so it passes its call."""
    return Shop(call.principal.user if call else get_config().get("configurable", {})["user_id"])


@read_only
def list_products() -> dict[str, int]:
    """List the products, with their ids."""
    return {product["title"]: product["id"] for product in shop().request("GET", "products/")}


@read_only
def view_cart() -> dict[str, Json]:
    """Show the cart's id, its total in euros, and the quantity of each product."""
    cart = shop().cart()
    quantities = {str(product): line["quantity"] for product, line in shop().lines().items()}
    return {"cart": cart["id"], "total": cart["total_incl_tax"], "quantities": quantities}


@read_only
def list_orders() -> dict[str, Json]:
    """List the customer's orders, the newest first."""
    return {"orders": list(shop().orders().values())}


@restorable(
    read=lambda call: {str(call.args["product"]): shop(call).quantity(call.args["product"])},
    write=lambda call: shop(call).set_quantity(call.args["product"], *call.value.values()),
    sets=lambda call: {str(call.args["product"]): call.args["quantity"]},
    summary="{quantity} of product {product} in the cart",
    **COMMON,
)
def set_quantity(product: int, quantity: NonNegativeInt) -> None:
    """Set how many of a product the cart has; 0 removes it."""
    shop().set_quantity(product, quantity)


@restorable(
    read=lambda call: shop(call).coupon(call.args["code"]),
    write=lambda call: shop(call).set_coupon(call.args["code"], **call.value),
    sets=lambda _: {"applied": True},
    summary="coupon {code}",
    **COMMON,
)
def apply_coupon(code: str) -> None:
    """Apply a coupon to the cart, which must not be empty."""
    shop().set_coupon(code, applied=True)


def has_not_shipped(call: Call) -> bool:
    """Whether the cart's goods are still in the warehouse."""
    order = shop(call).orders().get(call.args["cart"])
    return order is None or order["status"] in {"Pending", "Processing"}


def find_charge(call: Call) -> Json:
    """The call's payment. A hold without its capture is only a part of it."""
    payment = find_payment(call.key)
    return ProbeResult[Json](ProbeAnswer.INCOMPLETE) if payment and payment["status"] == "authorized" else payment


def find_order(call: Call) -> Matches:
    """The order that the call's cart has become."""
    order = shop(call).orders().get(call.args["cart"])
    return Matches({order["number"]: order} if order else {})


charges_card = compensable(
    undo=lambda call: refund(call.key),
    undo_by="fenced_key",
    undoable=has_not_shipped,
    probe=find_charge,
    probe_by="key",
    resumes=True,
    alternatives=["card"],
    summary="the payment with {card}",
    **COMMON,
)
places_order = compensable(
    undo=lambda call: shop(call).cancel(call.result["number"]),
    undo_by="id",
    undoable=has_not_shipped,
    probe=find_order,
    probe_by="locks",
    summary="order {number}",
    **COMMON,
)


@charges_card
def pay_cart(cart: int, card: str, idempotency_key: str) -> dict[str, Json]:
    """Charge the cart's total to a card's token. Then call check_out."""
    current = shop().cart()
    if current["id"] != cart or not current["currency"]:
        raise Refused("that cart is empty or no longer open")
    return charge(cart, current["total_incl_tax"], card, idempotency_key)


@places_order
def check_out(cart: int, payment_id: str) -> dict[str, Json]:
    """Order a cart that pay_cart has paid for."""
    return shop().check_out(cart, amount_paid(cart, payment_id))


@places_order
def order_on_invoice(cart: int, total: str) -> dict[str, Json]:
    """Order a cart, which the customer pays for later."""
    return shop().check_out(cart, total)


@charges_card
def pay_invoice(cart: int, card: str, idempotency_key: str) -> dict[str, Json]:
    """Pay for a cart that was ordered on invoice."""
    order = shop().orders().get(cart)
    if order is None:
        raise Refused("there is no such order")
    return charge(cart, order["total_incl_tax"], card, idempotency_key)


READS = [list_products, view_cart, list_orders]
WRITES = [set_quantity, apply_coupon, pay_cart, check_out, order_on_invoice, pay_invoice]
