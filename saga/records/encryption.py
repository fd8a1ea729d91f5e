"""Encrypts and decrypts the parts of a saga's record, with the payload keys of a Temporal client.

A record holds the same arguments and results as the saga's history, so it gets the same protection: Countermand's
envelope, and the user's own payload codec if the client has one.

A record has three encrypted parts: its list item and its facts, which lists show, and its body, which has all that the
undos need.
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol, runtime_checkable

from pydantic import BaseModel
from temporalio.api.common.v1 import Payloads
from temporalio.client import Client
from temporalio.converter import PayloadCodec

from countermand.saga.model.errors import AuditError
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue

BODY = "record of a saga"
LIST_ITEM = "summary of a saga"
FACTS = "facts of a saga"

_MAX_BYTES = 2**29
"""A record has all arguments and results of a saga. Both databases hold values of up to 1 GB."""


@runtime_checkable
class _HasEnvelope(Protocol):
    """Matches Countermand's own payload codec, which is in a higher layer and so can't be imported here."""

    @property
    def envelope(self) -> EnvelopeCodec: ...


def envelope_of(client: Client) -> EnvelopeCodec:
    """Return an envelope for records that has the client's payload keys, or no keys if the client has none."""
    codec = client.data_converter.payload_codec
    envelope = codec.envelope if isinstance(codec, _HasEnvelope) else EnvelopeCodec()
    return replace(envelope, max_bytes=_MAX_BYTES)


def location_of(kind: str, tenant: str, user: str | None, saga_id: str, execution: str) -> StorageLocation:
    """Return the location to which the envelope of a record's part is bound.

    The location includes the tenant and the user. So if their columns are changed, the record no longer opens.
    """
    return StorageLocation(tenant, kind, (user, saga_id, execution))


async def seal(client: Client, value: BaseModel, location: StorageLocation) -> bytes:
    """Serialize and encrypt a record's list item or body."""
    (stored,) = await seal_all(client, {location: value})
    return stored


async def seal_all(client: Client, values: Mapping[StorageLocation, BaseModel]) -> list[bytes]:
    """Serialize and encrypt each value for its location."""
    envelope = envelope_of(client)
    codec = _users_codec(client)
    # Skip the converter's external storage: it would move a large record to a folder that expires with the histories.
    converter = client.data_converter.payload_converter
    stored: list[bytes] = []
    for location, payload in zip(values, converter.to_payloads([*values.values()]), strict=True):
        payloads = await codec.encode([payload]) if codec else [payload]
        stored.append(envelope.seal(Payloads(payloads=payloads).SerializeToString(), location))
    return stored


async def unseal[ModelT: BaseModel](
    client: Client, stored: bytes, location: StorageLocation, model: type[ModelT]
) -> ModelT:
    """Reverse ``seal``. Raises ``AuditError`` if the value was changed or moved, or needs another key."""
    (value,) = await unseal_all(client, {location: stored}, model)
    return value


async def unseal_all[ModelT: BaseModel](
    client: Client, stored: Mapping[StorageLocation, bytes], model: type[ModelT]
) -> list[ModelT]:
    """Reverse ``seal_all``. Raises as ``unseal``."""
    envelope = envelope_of(client)
    codec = _users_codec(client)
    values: list[ModelT] = []
    for location, sealed in stored.items():
        try:
            serialized = envelope.open(sealed, location)
        except UndecodableValue as error:
            raise AuditError(f"{error}; 'countermand audit verify' checks all records") from error

        payloads = list(Payloads.FromString(serialized).payloads)
        if codec:
            payloads = await codec.decode(payloads)
        values += client.data_converter.payload_converter.from_payloads(payloads, [model])
    return values


def _users_codec(client: Client) -> PayloadCodec | None:
    """Return the client's payload codec, unless that is Countermand's, whose keys the envelope already has."""
    codec = client.data_converter.payload_codec
    return None if isinstance(codec, _HasEnvelope) else codec
