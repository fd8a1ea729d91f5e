"""The usage of models: requests, tokens, and their cost by a price list."""

from collections.abc import Mapping
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Self

import yaml
from langchain_core.messages import AIMessage
from pydantic import Field, TypeAdapter, ValidationError
from temporalio import activity

from countermand.saga.model.errors import CountermandError
from countermand.saga.model.types import Frozen

_MILLION = 1_000_000

Currency = Annotated[str, Field(pattern=r"^[a-z]{3}$")]


class ModelPrice(Frozen):
    """The price of a million tokens in major units, as in providers' price lists, without discounts."""

    input: Decimal = Field(ge=0)
    output: Decimal = Field(ge=0)
    currency: Currency = "usd"


class ModelCost(Frozen):
    """The cost of model calls in major units, since one call may cost a fraction of a cent."""

    amount: Decimal
    currency: Currency

    def __str__(self) -> str:
        return f"{self.amount:.4f} {self.currency.upper()}"


class Usage(Frozen):
    """The usage of one model. Tokens are 0 if its provider reports none; ``cost`` is None without a price."""

    requests: int = 0
    input_tokens: int = 0
    output_tokens: int = 0
    cost: ModelCost | None = None

    def __str__(self) -> str:
        tokens = f", {self.input_tokens:,} tokens in, {self.output_tokens:,} out" if self.input_tokens else ""
        cost = f", {self.cost}" if self.cost else ""
        return f"{self.requests} requests{tokens}{cost}"

    def plus(self, more: Self) -> Self:
        """The sum of both."""
        cost = more.cost
        if self.cost is not None and more.cost is not None:
            cost = ModelCost(amount=self.cost.amount + more.cost.amount, currency=more.cost.currency)
        return self.model_copy(
            update={
                "requests": self.requests + more.requests,
                "input_tokens": self.input_tokens + more.input_tokens,
                "output_tokens": self.output_tokens + more.output_tokens,
                "cost": cost,
            }
        )


def measure_usage(model: str, usage: Usage) -> None:
    """Add a model call to the metrics of the current activity."""
    meter = activity.metric_meter().with_additional_attributes({"model": model.partition("?")[0]})
    tokens = meter.create_counter("countermand_model_tokens", "Tokens of model calls, by model and direction.")
    tokens.add(usage.input_tokens, {"direction": "input"})
    tokens.add(usage.output_tokens, {"direction": "output"})
    if usage.cost is not None:
        # Meters count integers.
        costs = meter.create_counter("countermand_model_cost_micros", "Cost of model calls in millionths.")
        costs.add(int(usage.cost.amount * _MILLION), {"currency": usage.cost.currency})


Prices = Mapping[str, ModelPrice]
"""Prices by the model's name, as in ``--model``."""


def _usd(input_: str, output: str) -> ModelPrice:
    return ModelPrice(input=Decimal(input_), output=Decimal(output))


PRICES: Prices = {
    "openai:gpt-5": _usd("1.25", "10"),
    "openai:gpt-5-mini": _usd("0.25", "2"),
    "openai:gpt-5-nano": _usd("0.05", "0.40"),
    "openai:gpt-4.1": _usd("2", "8"),
    "openai:gpt-4.1-mini": _usd("0.40", "1.60"),
    "anthropic:claude-opus-4-5": _usd("5", "25"),
    "anthropic:claude-sonnet-4-5": _usd("3", "15"),
    "anthropic:claude-haiku-4-5": _usd("1", "5"),
}
"""As of 2026: platform.openai.com/docs/pricing and platform.claude.com/docs/en/about-claude/pricing."""

_PRICE_LIST = TypeAdapter(dict[str, ModelPrice])


class PricesInvalid(CountermandError):
    """The price list is invalid; the message names the model, the field and the reason."""


def load_prices(path: Path | None) -> Prices:
    """``PRICES``, updated from a YAML file with a line per model: ``openai:gpt-5: {input: 1.25, output: 10}``.

    Raises:
        PricesInvalid: The file can't be read, or an entry is invalid.
    """
    if path is None:
        return PRICES
    try:
        return {**PRICES, **_PRICE_LIST.validate_python(yaml.safe_load(path.read_text("utf-8")))}
    except (OSError, UnicodeDecodeError, yaml.YAMLError) as error:
        raise PricesInvalid(f"model prices {path}: {' '.join(str(error).split())}") from error
    except ValidationError as error:
        first = error.errors()[0]
        where = ": ".join(map(str, first["loc"])) or "the file"
        raise PricesInvalid(f"model prices {path}: {where}: {first['msg']}") from error


def usage_of(message: AIMessage, price: ModelPrice | None) -> Usage:
    """The usage of one answer, as its provider reports it."""
    metadata = message.usage_metadata
    if metadata is None:
        return Usage(requests=1)
    tokens = metadata["input_tokens"], metadata["output_tokens"]
    cost = None
    if price is not None:
        amount = (tokens[0] * price.input + tokens[1] * price.output) / _MILLION
        cost = ModelCost(amount=amount, currency=price.currency)
    return Usage(requests=1, input_tokens=tokens[0], output_tokens=tokens[1], cost=cost)
