"""What model calls use, in requests, tokens and money."""

from decimal import Decimal
from typing import Annotated, Self

from pydantic import Field
from temporalio.common import MetricMeter

from countermand.saga.model.exception_formatting import counted
from countermand.saga.model.types import FrozenModel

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


def measure_usage(meter: MetricMeter, model: str, usage: ModelUsage) -> None:
    """Add a model call to the metrics of a workflow or an activity."""
    name_without_options = model.partition("?")[0]
    meter = meter.with_additional_attributes({"model": name_without_options})
    tokens = meter.create_counter("countermand_model_tokens", "Tokens of model calls, by model and direction.")
    tokens.add(usage.input_tokens, {"direction": "input"})
    tokens.add(usage.output_tokens, {"direction": "output"})
    if usage.cost is not None:
        # Meters count integers.
        costs = meter.create_counter("countermand_model_cost_micros", "Cost of model calls in millionths.")
        costs.add(int(usage.cost.amount * MILLION), {"currency": usage.cost.currency})
