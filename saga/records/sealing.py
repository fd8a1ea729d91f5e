"""Puts a saga's record into an envelope, with the keys of the client that writes or reads it."""

from dataclasses import replace
from typing import Protocol, TypeVar, runtime_checkable

from pydantic import BaseModel
from temporalio.api.common.v1 import Payloads
from temporalio.client import Client
from temporalio.converter import PayloadCodec

from countermand.saga.model.errors import AuditError
from countermand.saga.storage.envelope import Envelope, Place, Undecodable

ModelT = TypeVar("ModelT", bound=BaseModel)

_MAX_BYTES = 2**29
"""A record has all arguments and results of a saga. Both databases hold values of up to 1 GB."""


@runtime_checkable
class _HasEnvelope(Protocol):
    """Countermand's own payload codec."""

    @property
    def envelope(self) -> Envelope: ...


def envelope_of(client: Client) -> Envelope:
    """The envelope with a client's payload keys; one without keys if the client has none."""
    codec = client.data_converter.payload_codec
    envelope = codec.envelope if isinstance(codec, _HasEnvelope) else Envelope()
    return replace(envelope, max_bytes=_MAX_BYTES)


def place_of(kind: str, tenant: str, user: str | None, saga_id: str, execution: str) -> Place:
    """The place of a part of a record. It has the columns that decide who may read the record."""
    return Place(tenant, kind, (user, saga_id, execution))


async def seal(client: Client, value: BaseModel, place: Place) -> bytes:
    """Return the stored form of a part of a record."""
    # Skip the converter's external storage: it would move a large record to a folder that expires with the histories.
    payloads = client.data_converter.payload_converter.to_payloads([value])
    if codec := _users_codec(client):
        payloads = await codec.encode(payloads)
    return envelope_of(client).seal(Payloads(payloads=payloads).SerializeToString(), place)


async def unseal(client: Client, stored: bytes, place: Place, model: type[ModelT]) -> ModelT:
    """Read a part of a record. Raises ``AuditError`` if it was changed or moved, or needs another key."""
    try:
        payloads = [*Payloads.FromString(envelope_of(client).open(stored, place)).payloads]
    except Undecodable as error:
        raise AuditError(f"{error}; 'countermand audit verify' checks all records") from error
    if codec := _users_codec(client):
        payloads = await codec.decode(payloads)
    (value,) = client.data_converter.payload_converter.from_payloads(payloads, [model])
    return value


def _users_codec(client: Client) -> PayloadCodec | None:
    """The codec of a user who encrypts payloads in their own way. It encrypts the records too."""
    codec = client.data_converter.payload_codec
    return None if isinstance(codec, _HasEnvelope) else codec
