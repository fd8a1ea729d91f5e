"""What a conversation has spent: the prices of its calls, where several tools may serve one purchase."""

from collections.abc import Iterable
from typing import Annotated

from pydantic import Field

from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Frozen, JsonObject, Money

Label = Annotated[str, Field(exclude_if=lambda label: not label)]
"""Not serialised if empty, as in older histories."""


class Expense(Money):
    """The price of a call. ``purchase`` is what it pays for, if its tool declares that."""

    tool: Label = ""
    purchase: Label = ""


class Spent(Frozen):
    """The prices of the calls that remain in effect."""

    orders: tuple[Expense, ...] = ()


def expense_of(tool: AnyTool, args: JsonObject, price: Money) -> Expense:
    """The price of a call as an expense."""
    purchase = "" if tool.purchase is None else str(args.get(tool.purchase, ""))
    return Expense(amount=price.amount, currency=price.currency, tool=tool.name, purchase=purchase)


def orders_in(expenses: Iterable[Expense]) -> list[Expense]:
    """The expenses that count against limits.

    An order is paid for once, although both its payment and its delivery have its price: of the tools that serve one
    purchase, only the one that spent most counts, with all its calls.
    """
    purchases: dict[tuple[str, str], dict[str, list[Expense]]] = {}
    for number, one in enumerate(expenses):
        purchase = (one.purchase or f"#{number}", one.currency)
        purchases.setdefault(purchase, {}).setdefault(one.tool, []).append(one)
    return [one for by_tool in purchases.values() for one in max(by_tool.values(), key=_total)]


def _total(expenses: list[Expense]) -> tuple[int, int]:
    return sum(one.amount for one in expenses), len(expenses)
