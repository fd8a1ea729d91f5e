"""Tools for delivered orders: one return or one exchange per order."""

from countermand import FrozenModel, Trust
from countermand.tools.sql import Rows, sql_tool
from retail_desk.desk import OWN_ORDER, SHOP, payment_method, price_difference, replaced, require, require_items
from retail_desk.models import CATALOGUE_ITEMS, ItemIds, Order, OrderId


class ReturnDeliveredOrderItems(FrozenModel):
    """Return items. The refund goes to the original payment method or to a gift card."""

    order_id: OrderId
    item_ids: ItemIds
    payment_method_id: str


class ExchangeDeliveredOrderItems(FrozenModel):
    """Exchange items for other variants. ``new_item_ids`` are in the same order as ``item_ids``."""

    order_id: OrderId
    item_ids: ItemIds
    new_item_ids: ItemIds
    payment_method_id: str


@sql_tool(SHOP, cost="free", trust=Trust(argument_ids={"item_ids": None}, owns=OWN_ORDER))
def return_delivered_order_items(rows: Rows, args: ReturnDeliveredOrderItems) -> Order:
    """Request the return of items from a delivered order."""
    order = _delivered(rows, args.order_id)
    method = payment_method(rows, order.user_id, args.payment_method_id)
    paid_by = order.payment_history[0].payment_method_id
    require(
        method.source == "gift_card" or method.payment_method_id == paid_by,
        f"refunds can only go to {paid_by}, which paid for the order, or to a gift card",
    )
    require_items(order, args.item_ids)
    return rows.update(
        "orders",
        args.order_id,
        status="return requested",
        return_items=sorted(args.item_ids),
        return_payment_method_id=args.payment_method_id,
    ).to(Order)


@sql_tool(SHOP, cost="free", trust=Trust(argument_ids=CATALOGUE_ITEMS, owns=OWN_ORDER))
def exchange_delivered_order_items(rows: Rows, args: ExchangeDeliveredOrderItems) -> Order:
    """Request the exchange of items from a delivered order. The price difference is settled on return."""
    order = _delivered(rows, args.order_id)
    difference = price_difference(order.items, replaced(rows, order, args.item_ids, args.new_item_ids))
    balance = payment_method(rows, order.user_id, args.payment_method_id).balance
    enough = balance is None or balance >= difference
    require(enough, f"gift card {args.payment_method_id} has not enough balance for the price difference")
    return rows.update(
        "orders",
        args.order_id,
        status="exchange requested",
        exchange_items=sorted(args.item_ids),
        exchange_new_items=sorted(args.new_item_ids),
        exchange_payment_method_id=args.payment_method_id,
        exchange_price_difference=difference,
    ).to(Order)


def _delivered(rows: Rows, order_id: str) -> Order:
    order = rows.get("orders", order_id).to(Order)
    require(order.status == "delivered", f"order {order_id} is not delivered; its status is {order.status}")
    return order
