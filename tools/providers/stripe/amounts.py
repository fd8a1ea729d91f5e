"""Amounts in Stripe's minor units, which differ from ISO 4217 for some currencies.

Source: https://docs.stripe.com/currencies#minor-units.
"""

from fractions import Fraction

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.money import Money

_FACTORS = {
    # Without decimals, but sent with two.
    "isk": Fraction(100),
    "ugx": Fraction(100),
    # Two decimals by ISO 4217, none at Stripe.
    "mga": Fraction(1, 100),
}
_THREE_DECIMALS = frozenset({"bhd", "jod", "kwd", "omr", "tnd"})


def to_stripe(money: Money) -> int:
    """An amount as Stripe expects it.

    Raises:
        ToolRefused: Stripe can't charge this exact amount.
    """
    amount = money.amount * _FACTORS.get(money.currency, Fraction(1))
    if amount.denominator != 1 or (money.currency in _THREE_DECIMALS and amount % 10):
        raise ToolRefused(f"Stripe can't charge exactly {money}: round the amount")
    return int(amount)


def from_stripe(amount: int, currency: str) -> Money:
    """An amount that Stripe returned."""
    return Money(amount=int(amount / _FACTORS.get(currency, Fraction(1))), currency=currency)
