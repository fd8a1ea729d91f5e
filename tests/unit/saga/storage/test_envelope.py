"""An envelope opens only as it was sealed, in its place, and with its key."""

import os

import pytest

from countermand.payloads.encryption import AesGcmCipher
from countermand.saga.storage.envelope import EnvelopeCodec, StorageLocation, UndecodableValue, content_of, key_id_in

OLD, NEW = os.urandom(32), os.urandom(32)
KEYED = EnvelopeCodec(AesGcmCipher([OLD]))
PLACE = StorageLocation("acme", "context", ("chat-1", 3))

with_and_without_key = pytest.mark.parametrize("envelope", [KEYED, EnvelopeCodec()], ids=["with a key", "without"])


@with_and_without_key
@pytest.mark.parametrize("value", [b"", b"two seats", b"x" * 100_000])
def test_a_value_opens_in_its_place(envelope: EnvelopeCodec, value: bytes) -> None:
    assert envelope.open(envelope.seal(value, PLACE), PLACE) == value


@with_and_without_key
def test_no_changed_or_cut_off_value_opens(envelope: EnvelopeCodec) -> None:
    stored = envelope.seal(b"two seats", PLACE)
    for at in range(len(stored)):
        flipped = stored[:at] + bytes([stored[at] ^ 1]) + stored[at + 1 :]
        for damaged in (flipped, stored[:at], stored + bytes(at + 1)):
            with pytest.raises(UndecodableValue):
                envelope.open(damaged, PLACE)


@with_and_without_key
@pytest.mark.parametrize(
    "other",
    [
        PLACE._replace(tenant="globex"),
        PLACE._replace(kind="facts"),
        PLACE._replace(key=("chat-1", 4)),
        PLACE._replace(key=("chat-1", "3")),
        StorageLocation("acmecontext", "", ("chat-1", 3)),
    ],
)
def test_a_value_opens_nowhere_else(envelope: EnvelopeCodec, other: StorageLocation) -> None:
    with pytest.raises(UndecodableValue, match="copied from another place"):
        envelope.open(envelope.seal(b"two seats", PLACE), other)


def test_a_value_that_was_sealed_without_the_key_opens_only_on_request() -> None:
    forged = EnvelopeCodec().seal(b"two seats", PLACE)

    with pytest.raises(UndecodableValue, match="is not encrypted"):
        KEYED.open(forged, PLACE)
    migrating = EnvelopeCodec(KEYED.cipher, accept_plain=True)
    assert KEYED.open(migrating.rekey(forged), PLACE) == b"two seats"


def test_a_rekeyed_value_needs_only_the_new_key_and_keeps_its_content() -> None:
    stored = KEYED.seal(b"two seats", PLACE)
    only_new = EnvelopeCodec(AesGcmCipher([NEW]))

    rekeyed = EnvelopeCodec(AesGcmCipher([NEW, OLD])).rekey(stored)

    assert only_new.open(rekeyed, PLACE) == b"two seats"
    assert content_of(rekeyed) == content_of(stored) != b""
    with pytest.raises(UndecodableValue, match=f"needs the key '{key_id_in(stored)}'"):
        only_new.open(stored, PLACE)


def test_a_newer_format_is_refused_by_its_number() -> None:
    with pytest.raises(UndecodableValue, match="has the format 2, and this version of Countermand reads only 1"):
        KEYED.open(b"\x02" + KEYED.seal(b"", PLACE)[1:], PLACE)


def test_random_data_of_the_largest_size_fits_the_stored_size() -> None:
    envelope = EnvelopeCodec(KEYED.cipher, max_bytes=2**20)
    assert len(envelope.seal(os.urandom(2**20), PLACE)) <= envelope.max_stored_bytes
