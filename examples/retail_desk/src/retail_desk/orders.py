"""Tools that change orders which have not been shipped."""

from typing import Literal

from countermand import FrozenModel, Trust
from countermand.tools.sql import Rows, sql_tool
from retail_desk.desk import OWN_ORDER, SHOP, pay, price_difference, replaced, require
from retail_desk.models import CATALOGUE_ITEMS, Address, ItemIds, Order, OrderId

ITEMS_MODIFIED = "pending (item modified)"
"""Still pending, but its items can't be changed again and it can't be cancelled."""


class CancelPendingOrder(FrozenModel):
    """Cancel a whole order."""

    order_id: OrderId
    reason: Literal["no longer needed", "ordered by mistake"]


class ModifyPendingOrderAddress(Address):
    """Change the address of an order. Pass the complete new address."""

    order_id: OrderId


class ModifyPendingOrderPayment(FrozenModel):
    """Change an order's payment method to another one of the same customer."""

    order_id: OrderId
    payment_method_id: str


class ModifyPendingOrderItems(FrozenModel):
    """Replace items with other variants. ``new_item_ids`` are in the same order as ``item_ids``."""

    order_id: OrderId
    item_ids: ItemIds
    new_item_ids: ItemIds
    payment_method_id: str


@sql_tool(SHOP, cost="free", trust=Trust(owns=OWN_ORDER))
def cancel_pending_order(rows: Rows, args: CancelPendingOrder) -> Order:
    """Cancel a pending order. The original payment method is refunded, a gift card immediately."""
    order = rows.get("orders", args.order_id).to(Order)
    require(order.status == "pending", f"order {order.order_id} is {order.status}: it can't be cancelled")
    refunds = [pay(rows, order.user_id, paid.payment_method_id, -paid.amount) for paid in order.payment_history]
    history = (*order.payment_history, *refunds)
    return rows.update(
        "orders", args.order_id, status="cancelled", cancel_reason=args.reason, payment_history=history
    ).to(Order)


@sql_tool(SHOP, cost="free", trust=Trust(owns=OWN_ORDER))
def modify_pending_order_address(rows: Rows, args: ModifyPendingOrderAddress) -> Order:
    """Change the shipping address of a pending order."""
    _pending(rows, args.order_id)
    return rows.update("orders", args.order_id, address=args.model_dump(exclude={"order_id"})).to(Order)


@sql_tool(SHOP, cost="free", trust=Trust(owns=OWN_ORDER))
def modify_pending_order_payment(rows: Rows, args: ModifyPendingOrderPayment) -> Order:
    """Change the payment method of a pending order. The new method is charged and the old one refunded."""
    order = _pending(rows, args.order_id)
    paid = order.payment_history[0]
    once = len(order.payment_history) == 1 and paid.transaction_type == "payment"
    require(once, f"order {order.order_id} was not paid in one payment: its payment can't be changed")
    require(paid.payment_method_id != args.payment_method_id, "the order is already paid with that method")
    charged = pay(rows, order.user_id, args.payment_method_id, paid.amount)
    refunded = pay(rows, order.user_id, paid.payment_method_id, -paid.amount)
    return rows.update("orders", args.order_id, payment_history=(paid, charged, refunded)).to(Order)


@sql_tool(SHOP, cost="free", trust=Trust(argument_ids=CATALOGUE_ITEMS, owns=OWN_ORDER))
def modify_pending_order_items(rows: Rows, args: ModifyPendingOrderItems) -> Order:
    """Change the items of a pending order, once. The price difference is charged or refunded."""
    order = rows.get("orders", args.order_id).to(Order)
    require(order.status == "pending", f"order {order.order_id} is {order.status}: its items can't be changed")
    changes = zip(args.item_ids, args.new_item_ids, strict=False)
    require(all(old != new for old, new in changes), "each new item must differ from the old one")
    items = replaced(rows, order, args.item_ids, args.new_item_ids)
    settled = pay(rows, order.user_id, args.payment_method_id, price_difference(order.items, items))
    history = (*order.payment_history, settled)
    return rows.update("orders", args.order_id, status=ITEMS_MODIFIED, items=items, payment_history=history).to(Order)


def _pending(rows: Rows, order_id: str) -> Order:
    order = rows.get("orders", order_id).to(Order)
    pending = order.status in {"pending", ITEMS_MODIFIED}
    require(pending, f"order {order_id} is not pending; its status is {order.status}")
    return order
