"""Budgets for model calls: the tokens and the money that they may use until a person is asked."""

from datetime import date
from decimal import Decimal
from typing import Self

from pydantic import Field

from countermand.saga.model.money import Money, in_major_units
from countermand.saga.model.types import ID_PATTERN, Frozen


class Used(Frozen):
    """How much of a ``Budget`` model calls have used.

    Attributes:
        tokens: Input and output tokens together.
        money: In minor units, by currency; a call may cost a fraction of one.

    Example::

        assert Budget(tokens=1000).is_used_up(Used(tokens=1200))
    """

    tokens: int = 0
    money: dict[str, Decimal] = Field(default={})

    def __str__(self) -> str:
        amounts = [in_major_units(int(amount), currency) for currency, amount in self.money.items()]
        return ", ".join([f"{self.tokens:,} tokens", *amounts])

    def plus(self, more: Self) -> Self:
        """The sum of both."""
        none = Decimal()
        money = {
            currency: self.money.get(currency, none) + more.money.get(currency, none)
            for currency in {**self.money, **more.money}
        }
        return self.model_copy(update={"tokens": self.tokens + more.tokens, "money": money})


class Budget(Frozen):
    """How much model calls may use before a person must approve more; None means no limit.

    Attributes:
        tokens: Input and output tokens together.
        money: Their cost, in minor units. Every model then needs a price.

    Example::

        Budget(tokens=500_000, money=Money(amount=5_00, currency="usd"))
    """

    tokens: int | None = Field(default=None, ge=1)
    money: Money | None = None

    def __str__(self) -> str:
        tokens = [] if self.tokens is None else [f"{self.tokens:,} tokens"]
        return " or ".join([*tokens, *([] if self.money is None else [str(self.money)])])

    def is_used_up(self, used: Used) -> bool:
        """Whether the tokens or the money are used up."""
        if self.tokens is not None and used.tokens >= self.tokens:
            return True
        return self.money is not None and used.money.get(self.money.currency, 0) >= self.money.amount


class ModelBudgets(Frozen):
    """How much the model calls of a team or a graph may use before a person must approve more.

    Attributes:
        session: The budget of one conversation, or of a graph's thread.
        day: The budget of all conversations and batches of a tenant in a UTC day.

    Example::

        ModelBudgets(session=Budget(tokens=500_000), day=Budget(money=Money(amount=20_00, currency="usd")))
    """

    session: Budget = Budget()
    day: Budget = Budget()


class ExtendModelBudget(Frozen):
    """The budget and what was used, as the person who decides reads them. ``day`` is set for a tenant's day."""

    budget: str
    used: str
    tenant: str = Field(pattern=ID_PATTERN)
    day: date | None = Field(default=None, exclude_if=lambda day: day is None)
