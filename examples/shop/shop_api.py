"""Clients for Oscar's API, which has no idempotency keys, and for the payment provider, which has."""

import os
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from urllib.parse import quote

import httpx2

Json = Any

_shop = httpx2.Client(base_url=f"{os.environ['SHOP_URL']}/api/", timeout=10)
_payments = httpx2.Client(base_url=f"{os.environ['PAYMENTS_URL']}/payments/", timeout=10)


class Refused(Exception):
    """The shop or the payment provider has said no, and has changed nothing."""


@dataclass(frozen=True)
class Shop:
    """The shop, as one customer sees it. Each customer has one open cart, and a cart becomes at most one order."""

    customer: str | None

    def request(self, method: str, path: str, **body: object) -> Json:
        """Send a request. Oscar refuses with 406, and with 401 if a cart is no longer open."""
        response = _shop.request(method, path, json=body or None, headers={"X-User": self.customer or ""})
        if response.status_code in {401, 406}:
            raise Refused(_reason(response.json()))
        return response.json() if response.raise_for_status().content else None

    def cart(self) -> Json:
        """The open cart."""
        return self.request("GET", "basket/")

    def lines(self) -> dict[int, Json]:
        """The open cart's lines, by product."""
        return {_id_in(line["product"]): line for line in self.request("GET", self.cart()["lines"])}

    def quantity(self, product: int) -> int:
        """How many of a product the cart has."""
        return self.lines().get(product, {"quantity": 0})["quantity"]

    def set_quantity(self, product: int, quantity: int) -> None:
        """Add, change or remove a line."""
        line = self.lines().get(product)
        if line and quantity:
            self.request("PATCH", line["url"], quantity=quantity)
        elif line:
            self.request("DELETE", line["url"])
        elif quantity:
            self.request("POST", "basket/add-product/", url=f"/api/products/{product}/", quantity=quantity)

    def coupon(self, code: str) -> dict[str, bool]:
        """Whether a coupon is ``applied`` to the cart."""
        return self.request("GET", f"basket/vouchers/{quote(code, safe='')}/")

    def set_coupon(self, code: str, *, applied: bool) -> None:
        """Apply or remove a coupon."""
        if applied:
            self.request("POST", "basket/add-voucher/", vouchercode=code)
        else:
            self.request("DELETE", f"basket/vouchers/{quote(code, safe='')}/")

    def check_out(self, cart: int, total: str) -> Json:
        """Turn a cart into an order. Oscar refuses if it has another total."""
        return _order(self.request("POST", "checkout/", basket=f"/api/baskets/{cart}/", total=total))

    def orders(self) -> dict[int, Json]:
        """The orders that are not cancelled, by cart, the newest first."""
        orders = map(_order, self.request("GET", "orders/"))
        return {order["cart"]: order for order in orders if order["status"] != "Cancelled"}

    def cancel(self, number: str) -> None:
        """Cancel an order, and put its goods and its coupon back into the cart."""
        self.request("POST", f"orders/{number}/cancel/")


def _id_in(url: str) -> int:
    return int(url.split("/")[-2])


def _order(order: Json) -> Json:
    return {"cart": _id_in(order["basket"])} | {name: order[name] for name in ("number", "status", "total_incl_tax")}


def _reason(body: Json) -> str:
    """The first message in one of Oscar's errors, which have several shapes."""
    if isinstance(body, str):
        return body
    return _reason(next(iter(body.values())) if hasattr(body, "values") else body[0])


def charge(cart: int, total: str, card: str, key: str) -> Json:
    """Authorize and capture a payment. The provider refuses a second payment for one cart."""
    cents, name = int(Decimal(total) * 100), str(cart)
    held = _post("authorize", key, amount=cents, currency="eur", token=card, order=name, reference=name)
    if held.status_code in {400, 402, 422}:
        raise Refused(held.json()["error"]["message"])
    # From here on, an error is no refusal: the card has a hold.
    return _post("capture", f"{key}-capture", payment_id=held.raise_for_status().json()["id"]).raise_for_status().json()


def refund(key: str) -> None:
    """Release or refund the payment with this key. The provider then rejects the key, should its request be late."""
    voided = _post("void", f"{key}-void", original_key=key)
    if "payment_captured" in voided.text:
        _post("refund", f"{key}-refund", original_key=key).raise_for_status()
    else:
        voided.raise_for_status()


def find_payment(key: str) -> Json | None:
    """The payment with this key, unless it was released or refunded."""
    found = _get("probe", key=key)
    if found["status"] == "unknown":
        raise TimeoutError("the payment is still in progress")
    return found["result"] and _get("get_payment", id=found["result"]["id"])


def amount_paid(cart: int, payment_id: str) -> str:
    """How much of a payment counts for a cart, in euros."""
    payment = _get("get_payment", id=payment_id)
    if payment["reference"] != str(cart):
        raise Refused("that payment is for another cart")
    return str(Decimal(payment["amount_captured"] - payment["amount_refunded"]) / 100)


def _get(path: str, **query: str) -> Json:
    return _payments.get(path, params=query).raise_for_status().json()


def _post(path: str, key: str, **body: object) -> httpx2.Response:
    return _payments.post(path, json=body, headers={"Idempotency-Key": key})
