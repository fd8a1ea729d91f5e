"""What the shop's database and the payment ledger hold, read from their files."""

import sqlite3
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx2

STATUSES = ["Pending", "Processing", "Shipped", "Delivered"]


@dataclass(frozen=True)
class Order:
    """An order, with its ``total`` and the ``payments`` that stand for it in cents."""

    number: str
    customer: str
    status: str
    goods: dict[str, int]
    total: int
    payments: list[int]

    @property
    def is_paid(self) -> bool:
        """Whether its total was charged exactly once."""
        return self.payments == [self.total]


@dataclass(frozen=True)
class Books:
    """The databases in a shop's folder."""

    folder: Path

    def orders(self) -> list[Order]:
        """The orders that are not cancelled."""
        orders = self._shop(
            "SELECT o.id, number, username, status, total_incl_tax, basket_id FROM order_order o"
            " JOIN auth_user u ON u.id = user_id WHERE status != 'Cancelled' ORDER BY o.id"
        )
        lines, charges = self._shop("SELECT order_id, title, quantity FROM order_line"), self.charges()
        return [
            Order(
                number,
                customer,
                status,
                goods={title: quantity for of_order, title, quantity in lines if of_order == order},
                total=round(total * 100),
                payments=[cents for of_cart, cents in charges if of_cart == str(cart)],
            )
            for order, number, customer, status, total, cart in orders
        ]

    def charges(self) -> list[tuple[str, int]]:
        """The cart and the cents of each payment that the ledger shows as captured and not refunded."""
        return self._rows(
            "payments.db",
            "SELECT reference, SUM(IIF(direction = 'do', l.amount, -l.amount)) AS net FROM ledger l"
            " JOIN payments USING (id) WHERE kind = 'capture' GROUP BY id HAVING net != 0",
        )

    def stray_payments(self) -> int:
        """How many holds remain, and how many charges have no order."""
        holds = self._rows("payments.db", "SELECT id FROM payments WHERE status = 'authorized'")
        return len(holds) + len(self.charges()) - sum(len(order.payments) for order in self.orders())

    def carts(self) -> dict[str, dict[str, int]]:
        """The goods and coupons in each customer's open cart, unless it is empty."""
        carts: dict[str, dict[str, int]] = {}
        for customer, name, quantity in self._shop(
            "SELECT username, title, quantity FROM ("
            " SELECT basket_id, title, quantity FROM basket_line JOIN catalogue_product p ON p.id = product_id"
            " UNION ALL SELECT basket_id, code, 1 FROM basket_basket_vouchers"
            " JOIN voucher_voucher v ON v.id = voucher_id"
            ") JOIN basket_basket b ON b.id = basket_id JOIN auth_user u ON u.id = owner_id WHERE status = 'Open'"
        ):
            carts.setdefault(customer, {})[name] = quantity
        return carts

    def wrong_stock(self) -> list[str]:
        """The products that are oversold, or whose allocation is not that of the orders in the warehouse."""
        waiting = [order for order in self.orders() if order.status in STATUSES[:2]]
        records = self._shop("SELECT partner_sku, num_in_stock, IFNULL(num_allocated, 0) FROM partner_stockrecord")
        return [
            title
            for title, stock, allocated in records
            if allocated > stock or allocated != sum(order.goods.get(title, 0) for order in waiting)
        ]

    def _shop(self, query: str) -> list[Any]:
        return self._rows("shop.db", query)

    def _rows(self, file: str, query: str) -> list[Any]:
        with closing(sqlite3.connect(self.folder / file)) as database:
            return database.execute(query).fetchall()


def advance(shop_url: str, order: Order, status: str) -> None:
    """Take a pending order to a status, as the warehouse does."""
    for step in STATUSES[1 : STATUSES.index(status) + 1] if status in STATUSES else [status]:
        url = f"{shop_url}/api/orders/{order.number}/status/"
        httpx2.post(url, json={"status": step}, headers={"X-User": "warehouse"}, timeout=30).raise_for_status()
