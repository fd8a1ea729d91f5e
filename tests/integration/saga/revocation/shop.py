"""A shop whose orders advance by themselves, and the tools that an agent gets."""

import math
import time
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal

from countermand import Call, compensable, restorable

_DELAY = 0.3
"""Seconds until an unanswered checkout lands."""


@dataclass
class Order:
    """``paid`` is the number of its charges minus that of its refunds."""

    status: Literal["cart", "placed", "packed", "shipped", "cancelled"] = "placed"
    paid: int = 0

    def advance(self) -> None:
        """Only a paid order ships."""
        if self.status == "placed":
            self.status = "packed"
        elif self.status == "packed" and self.paid:
            self.status = "shipped"


class Shop:
    """It cancels and refunds whatever it is told to, so only ``undoable`` protects a shipped order.

    Attributes:
        failing_reads: How many of the next questions get no answer.
        pay: Pays in the order's saga, and relies on that order's ``undoable``.
        pay_later: Pays in another saga, and so has to ask for itself.
        fill: Puts one lamp into a cart.
        check_out: Orders a cart's lamps, and pays for them. Its undo puts them back.
        check_out_unanswered: Gets no response. Its order is placed late, and ships at once.
    """

    def __init__(self) -> None:
        self.orders: dict[str, Order] = {}
        self.lamps_in_carts: dict[str, int] = {}
        self.failing_reads = 0
        self._in_transit: dict[str, float] = {}

        @compensable(undo=self._cancel, undo_by="id", undoable=self._has_not_shipped)
        def place(number: str) -> None:
            """Place an order."""
            self.orders[number] = Order()

        @compensable(undo=self._refund)
        def pay(number: str) -> None:
            """Pay for a new order."""
            self.orders[number].paid += 1

        @compensable(undo=self._refund, undoable=self._has_not_shipped)
        def pay_later(number: str) -> None:
            """Pay for an earlier order."""
            self.orders[number].paid += 1

        @restorable(
            read=lambda call: self.lamps_in_carts[call.args["number"]],
            write=lambda call: self.lamps_in_carts.update({call.args["number"]: call.value}),
            sets=lambda _: 1,
            locks="cart:{args.number}",
        )
        def fill(number: str) -> None:
            """Have one lamp in a cart."""
            self.lamps_in_carts[number] = 1

        @compensable(undo=self._refill, undo_by="id", undoable=self._has_not_shipped, locks="cart:{args.number}")
        def check_out(number: str) -> None:
            """Turn a cart into a paid order."""
            self.orders[number] = Order(paid=1)
            self.lamps_in_carts[number] = 0

        @compensable(
            undo=self._cancel,
            undoable=self._has_not_shipped,
            probe=self._is_ordered,
            max_attempts=1,
            lands_within=timedelta(seconds=2 * _DELAY),
            visible_within=timedelta(),
        )
        def check_out_unanswered(number: str) -> None:
            """Order a cart that is paid for."""
            self._in_transit[number] = time.monotonic() + _DELAY
            raise TimeoutError

        self.check_out_unanswered = check_out_unanswered
        self.fill = fill
        self.check_out = check_out
        self.place = place
        self.pay = pay
        self.pay_later = pay_later

    def _has_not_shipped(self, call: Call) -> bool:
        if self.failing_reads > 0:
            self.failing_reads -= 1
            raise ConnectionResetError
        return self.orders[call.args["number"]].status != "shipped"

    def _is_ordered(self, call: Call) -> bool:
        number = call.args["number"]
        if self._in_transit.get(number, math.inf) < time.monotonic():
            self.orders[number].status = "shipped"
        return self.orders[number].status != "cart"

    def _cancel(self, call: Call) -> None:
        self.orders[call.args["number"]].status = "cancelled"

    def _refill(self, call: Call) -> None:
        self.orders[call.args["number"]] = Order("cancelled")
        self.lamps_in_carts[call.args["number"]] = 1

    def _refund(self, call: Call) -> None:
        self.orders[call.args["number"]].paid -= 1
