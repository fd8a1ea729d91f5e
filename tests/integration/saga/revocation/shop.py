"""A shop whose orders advance by themselves, and the tools that an agent gets."""

from dataclasses import dataclass
from typing import Literal

from countermand import Call, compensable


@dataclass
class Order:
    """``paid`` is the number of its charges minus that of its refunds."""

    status: Literal["placed", "packed", "shipped", "cancelled"] = "placed"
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
    """

    def __init__(self) -> None:
        self.orders: dict[str, Order] = {}
        self.failing_reads = 0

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

        self.place = place
        self.pay = pay
        self.pay_later = pay_later

    def _has_not_shipped(self, call: Call) -> bool:
        if self.failing_reads > 0:
            self.failing_reads -= 1
            raise ConnectionResetError
        return self.orders[call.args["number"]].status != "shipped"

    def _cancel(self, call: Call) -> None:
        self.orders[call.args["number"]].status = "cancelled"

    def _refund(self, call: Call) -> None:
        self.orders[call.args["number"]].paid -= 1
