"""Amounts of money, and limits on spending."""

from decimal import Decimal

from pydantic import Field

from countermand.saga.model.ijson import MAX_INTEGER
from countermand.saga.model.types import Frozen

_DIGITS = {
    **dict.fromkeys(("bif", "clp", "djf", "gnf", "isk", "jpy", "kmf", "krw", "pyg", "rwf", "ugx", "uyi", "vnd"), 0),
    **dict.fromkeys(("vuv", "xaf", "xof", "xpf"), 0),
    **dict.fromkeys(("bhd", "iqd", "jod", "kwd", "lyd", "omr", "tnd"), 3),
}
"""Digits of the minor unit, by ISO 4217; all other currencies have two."""


def in_major_units(amount: int, currency: str) -> str:
    """An amount in minor units as people write it."""
    digits = _DIGITS.get(currency, 2)
    whole, rest = divmod(abs(amount), 10**digits)
    fraction = f".{rest:0{digits}d}" if digits else ""
    return f"{'-' if amount < 0 else ''}{whole:,}{fraction} {currency.upper()}"


def in_minor_units(amount: Decimal, currency: str) -> Decimal:
    """An amount in major units as minor ones, with their fraction."""
    return amount.scaleb(_DIGITS.get(currency, 2))


class Money(Frozen):
    """An amount in integer minor units of a currency (ISO 4217, lower case), as large as JSON carries exactly."""

    amount: int = Field(ge=0, le=MAX_INTEGER)
    currency: str = Field(pattern=r"^[a-z]{3}$")

    def __str__(self) -> str:
        return in_major_units(self.amount, self.currency)


class Limit(Frozen):
    """A limit on tool calls. A field that is None limits nothing.

    Attributes:
        count: The maximum number of calls.
        money: Their maximum total price.

    Example::

        Limit(count=3, money=Money(amount=50_000, currency="eur"))  # three calls, 500.00 EUR in total
    """

    count: int | None = Field(default=None, ge=0)
    money: Money | None = None

    @property
    def is_set(self) -> bool:
        """Whether it limits anything."""
        return self.count is not None or self.money is not None
