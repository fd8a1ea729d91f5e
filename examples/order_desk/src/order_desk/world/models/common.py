"""Models shared by all providers: money, names, undo, probes and pages."""

import re
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, JsonValue, model_validator

_LABEL = re.compile(r"(?!-)[a-z0-9-]{1,63}(?<!-)")


def _check_hostname(name: str) -> str:
    """RFC 1123, section 2.1: labels of letters, digits and inner hyphens; here at least two labels."""
    lowered = name.lower()
    labels = lowered.split(".")
    if len(lowered) > 253 or len(labels) < 2 or not all(_LABEL.fullmatch(label) for label in labels):  # noqa: PLR2004 - the RFC's own limits
        raise ValueError(f"{name[:80]!r} is not a host name such as app.example.com")
    return lowered


Hostname = Annotated[str, AfterValidator(_check_hostname)]
Key = Annotated[str, Field(min_length=1, max_length=255)]
Amount = Annotated[int, Field(ge=1, le=10**12, description="Minor units of the currency.")]
Currency = Annotated[str, Field(pattern="^[a-z]{3}$", description="ISO 4217 code, lower case.")]
Quantity = Annotated[int, Field(ge=1, le=100)]
Reference = Annotated[str, Field(max_length=200, description="The caller's reference, such as a quote id.")]
PlanName = Literal["small", "medium", "large"]
Region = Literal["eu-west", "eu-north", "us-east", "ap-south"]


class WireModel(BaseModel):
    """Base class of requests and responses: immutable, unknown fields are refused."""

    model_config = ConfigDict(frozen=True, extra="forbid", from_attributes=True)


class Money(WireModel):
    """An amount in minor units and its currency."""

    amount: int
    currency: Currency


class Nothing(WireModel):
    """A request without parameters."""


class ById(WireModel):
    """A request for one resource."""

    id: str = Field(min_length=1, max_length=200)


class Paging(WireModel):
    """A request for one page, oldest first. ``after`` is the last id of the previous page."""

    limit: int = Field(default=20, ge=1, le=100)
    after: str | None = None


class Page[ItemT: BaseModel](WireModel):
    """One page. Pass ``next`` as ``after`` to get the next page; None on the last page."""

    data: list[ItemT]
    next: str | None


class Undo(WireModel):
    """A request to undo a call, named by its idempotency key, or by the id of the resource it created."""

    original_key: Key | None = None
    id: str | None = None

    @model_validator(mode="after")
    def _one_name(self) -> Self:
        if (self.original_key is None) == (self.id is None):
            raise ValueError("name what to undo by either original_key or id")
        return self


class UndoResponse[ResultT: BaseModel](WireModel):
    """The outcome of an undo; ``noop`` means that there was nothing to undo."""

    outcome: Literal["done", "noop"]
    result: ResultT | None


class ProbeRequest(WireModel):
    """Ask whether the call with this key landed."""

    key: Key


class ProbeResult(WireModel):
    """Whether the call landed; if so, ``result`` is its original response."""

    status: Literal["landed", "not_landed", "unknown"]
    result: JsonValue = None
