"""Stands in for a model, so that the example needs no API key."""

import json
import re
import uuid
from collections.abc import Generator
from typing import Any

from langchain_core.messages import AIMessage, BaseMessage, ToolMessage

from countermand.testing import OfflineModel

HELP = "Say '2 lamps', 'coupon WELCOME', 'pay with tok_visa', 'order on invoice' or 'pay the invoice with tok_visa'."


def handle(request: str) -> Generator[tuple[str, dict[str, object]], Any, str]:
    """Yield the calls for a request, receive their results, and return the answer."""
    card = re.search(r"tok_\w+", request)
    if card and "invoice" in request:
        if not (orders := (yield "list_orders", {})["orders"]):
            return "You have no order."
        yield "pay_invoice", {"cart": orders[0]["cart"], "card": card[0]}
        return f"Order {orders[0]['number']} is paid."

    products = yield "list_products", {}
    wanted = re.findall(r"\b(\d+) (\w+?)s?\b", request)
    if any(title not in products for _, title in wanted):
        return f"We only sell: {', '.join(products)}."
    for quantity, title in wanted:
        yield "set_quantity", {"product": products[title], "quantity": int(quantity)}
    for code in re.findall(r"coupon (\w+)", request):
        yield "apply_coupon", {"code": code}

    cart = yield "view_cart", {}
    if card:
        payment = yield "pay_cart", {"cart": cart["cart"], "card": card[0]}
        order = yield "check_out", {"cart": cart["cart"], "payment_id": payment["id"]}
    elif "invoice" in request:
        order = yield "order_on_invoice", {"cart": cart["cart"], "total": cart["total"]}
    else:
        titles = {str(product): title for title, product in products.items()}
        goods = ", ".join(f"{quantity} x {titles[product]}" for product, quantity in cart["quantities"].items())
        return f"Your cart has {goods}: {cart['total']} EUR." if goods else f"Your cart is empty. {HELP}"
    return f"Order {order['number']} is placed: {order['total_incl_tax']} EUR."


class Clerk(OfflineModel):
    """Follows ``handle``, and gives up at the first error."""

    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        """Replay the last request's results, and make the next call."""
        start = max(place for place, message in enumerate(messages) if message.type == "human")
        calls = handle(messages[start].text)
        name, args = next(calls)
        for result in (message for message in messages[start:] if isinstance(message, ToolMessage)):
            if result.status == "error":
                return AIMessage(f"Sorry: {result.text.splitlines()[0]}")
            try:
                name, args = calls.send(json.loads(result.text) if result.text.startswith("{") else None)
            except StopIteration as finished:
                return AIMessage(finished.value)
        return AIMessage("", tool_calls=[{"name": name, "args": args, "id": uuid.uuid4().hex}])
