"""What the tools share: the shop's database, payments, and the lines of an order."""

from collections import Counter
from collections.abc import Sequence

from countermand import Principal, ToolRefused
from countermand.tools.sql import Database, Rows
from retail_desk.models import Line, Order, Payment, PaymentMethod, Variant

SHOP = Database("RETAIL_DESK_DATABASE", default="sqlite:///retail_desk.db")


GUEST = Principal()


async def owns_order(order_id: str, user_ids: Sequence[str], principal: Principal = GUEST) -> bool:
    """Whether an order is the customer's: the one who is signed in, or else the one identified in the conversation."""

    def check(rows: Rows) -> bool:
        signed_in = [user["user_id"] for user in rows.find("users", user_id=principal.user)]
        return any(order["user_id"] in (signed_in or user_ids) for order in rows.find("orders", order_id=order_id))

    return await SHOP.run(check)


OWN_ORDER = {"order": owns_order}
"""Customers name their orders themselves, so an order's id need not come from a tool."""


def require(condition: bool, otherwise: str) -> None:
    """Raise ``ToolRefused`` unless the condition holds."""
    if not condition:
        raise ToolRefused(otherwise)


def payment_method(rows: Rows, user_id: str, method_id: str) -> PaymentMethod:
    """Read a payment method of this customer."""
    methods = rows.find("payment_methods", user_id=user_id, payment_method_id=method_id)
    require(bool(methods), f"{user_id} has no payment method {method_id}")
    return methods[0].to(PaymentMethod)


def pay(rows: Rows, user_id: str, method_id: str, cents: int) -> Payment:
    """Charge a customer's payment method, or refund it if ``cents`` is negative.

    The balance of a gift card changes immediately. For other methods, the payment providers settle the amounts from the
    order's payment history.
    """
    balance = payment_method(rows, user_id, method_id).balance
    if balance is not None:
        shown = f"has a balance of {balance / 100:.2f} USD, but {cents / 100:.2f} USD is due"
        require(balance >= cents, f"gift card {method_id} {shown}")
        rows.update("payment_methods", method_id, balance=balance - cents)
    return Payment(
        transaction_type="payment" if cents > 0 else "refund", amount=abs(cents), payment_method_id=method_id
    )


def require_items(order: Order, item_ids: Sequence[str]) -> None:
    """Raise ``ToolRefused`` unless the order has all the items, repeated ones as often as given."""
    missing = Counter(item_ids) - Counter(line.item_id for line in order.items)
    require(not missing, f"order {order.order_id} does not have enough of these items: {', '.join(missing)}")


def replaced(rows: Rows, order: Order, item_ids: Sequence[str], new_item_ids: Sequence[str]) -> tuple[Line, ...]:
    """An order's lines after replacing items with other variants of the same products, at current prices."""
    require(len(item_ids) == len(new_item_ids), "item_ids and new_item_ids must have the same length")
    require_items(order, item_ids)
    lines = list(order.items)
    unreplaced = list(range(len(lines)))
    for old, new in zip(item_ids, new_item_ids, strict=True):
        index = next(index for index in unreplaced if lines[index].item_id == old)
        unreplaced.remove(index)
        variant = rows.get("variants", new).to(Variant)
        require(variant.product_id == lines[index].product_id, f"{new} is not a {lines[index].name}")
        require(variant.available, f"{new} is not available")
        lines[index] = lines[index].model_copy(
            update={"item_id": new, "price": variant.price, "options": variant.options}
        )
    return tuple(lines)


def price_difference(old: Sequence[Line], new: Sequence[Line]) -> int:
    """The price of the new lines minus that of the old ones, in cents."""
    return sum(line.price for line in new) - sum(line.price for line in old)
