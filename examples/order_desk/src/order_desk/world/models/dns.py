"""Models of the DNS provider."""

from typing import Annotated, Literal

from pydantic import Field

from order_desk.world.models.common import Hostname, WireModel

RecordType = Literal["A", "AAAA", "CNAME", "TXT"]
Value = Annotated[str, Field(min_length=1, max_length=255)]


class RecordName(WireModel):
    """The name and type of a record."""

    name: Hostname
    type: RecordType = "A"


class Content(RecordName):
    """The content of a record; it may have several values. ``ttl`` is in seconds."""

    values: list[Value] = Field(min_length=1, max_length=20)
    ttl: int = Field(default=300, ge=1, le=86_400)


class Register(Content):
    """Write a record.

    ``expected_version`` is the current version that the write requires: None for no record, a number for that version,
    ``any`` to replace any record (the undo restores it). A write for an ``owner`` never replaces another's record.
    """

    expected_version: Annotated[int, Field(ge=1)] | Literal["any"] | None = None
    owner: str = Field(default="", max_length=255, exclude_if=lambda owner: not owner)


class Record(Content):
    """A current record. Every write gets a new ``version``."""

    id: str
    version: int
    key: str | None = Field(description="Idempotency key of the call that wrote it; None for a seeded record.")


class Registered(WireModel):
    """The written record, and the one it replaced."""

    record: Record
    previous: Record | None


class Restored(WireModel):
    """The record after an undo; None if the name has none."""

    name: Hostname
    type: RecordType
    record: Record | None


class Resolved(WireModel):
    """What resolvers currently return: a change is visible after the propagation delay."""

    name: Hostname
    type: RecordType
    values: list[str]


class DnsState(WireModel):
    """All of the provider's tables."""

    records: list[Record]
