"""Base classes of AWS's requests and responses: fields are named as in AWS's documentation."""

from datetime import UTC, datetime

from pydantic import BaseModel, ConfigDict
from pydantic.alias_generators import to_pascal

from order_desk.world.wires.aws.protocol import AwsFailure

KEY_TAG = "countermand:key"
"""The tag by which the ledger names the step that made a resource."""


class Aws(BaseModel):
    """A structure; a known parameter that this simulator does not support is refused."""

    model_config = ConfigDict(alias_generator=to_pascal, validate_by_name=True, extra="forbid", frozen=True)


class Tag(Aws):
    """A tag."""

    key: str
    value: str


class Filter(Aws):
    """A filter of a list: any of the values."""

    name: str
    values: tuple[str, ...]


class Empty(Aws):
    """A response without fields."""


def key_of(tags: tuple[Tag, ...]) -> str:
    """The key of the step that made a resource with these tags."""
    return next((tag.value for tag in tags if tag.key == KEY_TAG), "")


def timestamp(seconds: float) -> str:
    """A time as AWS writes it."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def page[ItemT](items: list[ItemT], token: str | None, size: int) -> tuple[list[ItemT], str | None]:
    """One page of a list, and the token of the next."""
    start = int(token) if token and token.isdecimal() else 0
    if token and not token.isdecimal():
        raise AwsFailure("InvalidParameterValue", f"Invalid token: {token}")
    return items[start : start + size], str(start + size) if len(items) > start + size else None
