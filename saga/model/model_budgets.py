"""What model calls use, in requests, tokens and money, and the budgets that limit it."""

from datetime import date
from decimal import Decimal
from typing import Annotated, Self

from pydantic import Field
from temporalio import activity, workflow

from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.policy import Money, in_major_units
from countermand.saga.model.types import ID_PATTERN, FrozenModel

MILLION = 1_000_000

Currency = Annotated[str, Field(pattern=r"^[a-z]{3}$")]


class ModelCost(FrozenModel):
    """The cost of model calls.

    Attributes:
        amount: In major units, such as dollars, since a call may cost a fraction of a cent.
        currency: The ISO 4217 code, in lower case.
    """

    amount: Decimal
    currency: Currency

    def __str__(self) -> str:
        return f"{self.amount:.4f} {self.currency.upper()}"


class ModelUsage(FrozenModel):
    """The usage of one model. Token counts are 0 if its provider reports none.

    Attributes:
        requests: The number of model calls.
        input_tokens: The tokens sent, including cached ones.
        output_tokens: The tokens generated.
        cached_tokens: The input tokens that were read from the provider's cache.
        cost: None if the model's price is unknown.
    """

    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    cached_tokens: int = Field(default=0, exclude_if=lambda tokens: not tokens)
    cost: ModelCost | None = None

    def __str__(self) -> str:
        parts = [counted(self.requests, "request")]
        if self.input_tokens:
            cached = f" ({self.cached_tokens:,} cached)" if self.cached_tokens else ""
            parts.append(f"{self.input_tokens:,} tokens in{cached}")
            parts.append(f"{self.output_tokens:,} out")
        if self.cost:
            parts.append(str(self.cost))
        return ", ".join(parts)

    def plus(self, more: Self) -> Self:
        """The sum of both."""
        # If only one of the two has a known cost, that is the sum.
        cost = more.cost or self.cost
        if self.cost is not None and more.cost is not None:
            cost = ModelCost(amount=self.cost.amount + more.cost.amount, currency=more.cost.currency)
        return self.model_copy(
            update={
                "requests": self.requests + more.requests,
                "input_tokens": self.input_tokens + more.input_tokens,
                "output_tokens": self.output_tokens + more.output_tokens,
                "cached_tokens": self.cached_tokens + more.cached_tokens,
                "cost": cost,
            }
        )


def measure_usage(model: str, usage: ModelUsage) -> None:
    """Add a model call to the metrics of the current activity or workflow."""
    meter = workflow.metric_meter() if workflow.in_workflow() else activity.metric_meter()
    name_without_options = model.partition("?")[0]
    meter = meter.with_additional_attributes({"model": name_without_options})
    tokens = meter.create_counter("countermand_model_tokens", "Tokens of model calls, by model and direction.")
    tokens.add(usage.input_tokens, {"direction": "input"})
    tokens.add(usage.output_tokens, {"direction": "output"})
    if usage.cost is not None:
        # Meters count integers.
        costs = meter.create_counter("countermand_model_cost_micros", "Cost of model calls in millionths.")
        costs.add(int(usage.cost.amount * MILLION), {"currency": usage.cost.currency})


# Budgets for model calls: the tokens and the money that they may use until a person is asked.


class BudgetUsage(FrozenModel):
    """How much of a ``Budget`` model calls have used.

    Attributes:
        tokens: Input and output tokens together.
        money: In minor units, by currency; a call may cost a fraction of one.
    """

    tokens: int = 0
    money: dict[str, Decimal] = Field(default={})

    def __str__(self) -> str:
        amounts = [in_major_units(int(amount), currency) for currency, amount in self.money.items()]
        return ", ".join([f"{self.tokens:,} tokens", *amounts])

    def plus(self, more: Self) -> Self:
        """The sum of both."""
        zero = Decimal()
        currencies = dict.fromkeys([*self.money, *more.money])
        money = {currency: self.money.get(currency, zero) + more.money.get(currency, zero) for currency in currencies}
        return self.model_copy(update={"tokens": self.tokens + more.tokens, "money": money})


class Budget(FrozenModel):
    """How much model calls may use before a person must approve more; None means no limit.

    Attributes:
        tokens: Input and output tokens together.
        money: Their cost, in minor units. Every model then needs a price.
    """

    tokens: int | None = Field(default=None, ge=1)
    money: Money | None = None

    def __str__(self) -> str:
        limits: list[str] = []
        if self.tokens is not None:
            limits.append(f"{self.tokens:,} tokens")
        if self.money is not None:
            limits.append(str(self.money))
        return " or ".join(limits)

    def is_used_up(self, used: BudgetUsage) -> bool:
        """Whether the tokens or the money are used up."""
        if self.tokens is not None and used.tokens >= self.tokens:
            return True
        return self.money is not None and used.money.get(self.money.currency, 0) >= self.money.amount


class ModelBudgets(FrozenModel):
    """How much the model calls of a graph may use before a person must approve more.

    Attributes:
        session: The budget of one conversation, or of a graph's thread.
        day: The budget of all conversations and batches of a tenant in a UTC day.

    Example::

        ModelBudgets(session=Budget(tokens=500_000), day=Budget(money=Money(amount=20_00, currency="usd")))
    """

    session: Budget = Budget()
    day: Budget = Budget()


class ExtendModelBudget(FrozenModel):
    """The budget and what was used, as the person who decides reads them. ``day`` is set for a tenant's day."""

    budget: str
    used: str
    tenant: str = Field(pattern=ID_PATTERN)
    day: date | None = Field(default=None, exclude_if=lambda day: day is None)
