"""The envelope: the encrypted format of the records, checkpoints and cache entries in SQL and Redis.

Whoever can write to a database could change a value, or copy another tenant's value to a location where they can read
it. So a value is encrypted for its location, and opens nowhere else::

    stored = envelope.seal(b"two seats", StorageLocation("acme", "context", "chat-1"))
    envelope.open(stored, StorageLocation("acme", "context", "chat-1"))      # b"two seats"
    envelope.open(stored, StorageLocation("globex", "context", "chat-1"))    # raises UndecodableValue

Each value has a random data key of its own, and the payload key encrypts only that one. To retire a payload key,
``rekey`` encrypts the data key again. The content stays the same, and so do the audit log's signatures over it.

    header    the format's version (1 byte), and the payload key's id (8 bytes)
    length    that of the next part (2 bytes)
    key       the header and the data key, encrypted with the payload key
    content   the value, compressed if it is large, in AES-256-GCM with the location as its associated data

Without a payload key, the data key is stored as it is. That reveals a damaged or moved value, but not a forged one.
"""

import json
import os
import zlib
from compression import zstd
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from countermand.saga.model.errors import CountermandError

_VERSION = b"\x01"
NO_KEY = "no key"
_UNNAMED_KEY = "custom"

_KEY_ID_BYTES = 8
HEADER_BYTES = len(_VERSION) + _KEY_ID_BYTES
_LENGTH_BYTES = 2
_DATA_KEY_BYTES = 32

_NONCE = bytes(12)
"""GCM needs a nonce that is unique for its key. A data key encrypts only one value, so any nonce is."""

_PLAIN = b"p"
_ZSTD = b"s"
_ZLIB = b"z"
"""What releases before 0.8 have written. It takes ten times as long, which a long conversation pays in each turn."""

_MAX_OVERHEAD = 4096
"""More bytes than an envelope adds to a value, also with a cipher that wraps keys in text."""

_LOCATION_ENCODER = json.JSONEncoder(default=repr)
"""A key comes from the columns of a row, and an edited row may have values of any type."""


class Cipher(Protocol):
    """Authenticated encryption of stored data. Implement it to use your own keys or a KMS."""

    def encrypt(self, data: bytes, /) -> bytes:
        """Encrypt and authenticate."""
        ...

    def decrypt(self, data: bytes, /) -> bytes:
        """Decrypt. Raises any exception if ``data`` is not authentic."""
        ...


def key_ids_of(cipher: Cipher) -> tuple[str, ...]:
    """The ids of a cipher's keys, of 8 ASCII characters each; the first key encrypts. A custom cipher may have none."""
    return getattr(cipher, "key_ids", ())


class UndecodableValue(CountermandError, ValueError):
    """A stored value was changed or moved, or needs a key or a version of Countermand that this process lacks."""


class StorageLocation(NamedTuple):
    """Where a value is stored: for which tenant, as what kind of value, and under which key.

    ``tenant`` is empty if the ``key`` is unique among all tenants.
    """

    tenant: str
    kind: str
    key: str | tuple[str | int | None, ...]


class _EnvelopeParts(NamedTuple):
    header: bytes
    wrapped_key: bytes
    content: bytes


@dataclass(frozen=True)
class EnvelopeCodec:
    """Seals values for their locations, and opens them there. Sizes are in bytes of the plain value.

    Args:
        cipher: The payload keys; None stores values that anyone can read and forge.
        accept_plain: Despite a cipher, also open the values from before it was set.
        max_bytes: The largest value that is opened.
        compress_above: Larger values are compressed, at zlib's fastest level because a turn waits for it.
    """

    cipher: Cipher | None = None
    accept_plain: bool = False
    max_bytes: int = 8 * 2**20
    compress_above: int = 16 * 2**10

    @property
    def header(self) -> bytes:
        """The first bytes of each value that this envelope seals. They name its key."""
        if self.cipher is None:
            return _header_of(NO_KEY)
        if key_ids := key_ids_of(self.cipher):
            return _header_of(key_ids[0])
        return _header_of(_UNNAMED_KEY)

    @property
    def max_stored_bytes(self) -> int:
        """An upper bound of a sealed value's size. Random data grows by less than a hundredth when it is compressed."""
        return self.max_bytes + self.max_bytes // 100 + _MAX_OVERHEAD

    def seal(self, plain: bytes, location: StorageLocation) -> bytes:
        """Return the stored form of a value."""
        packed = self._pack(plain)
        data_key = os.urandom(_DATA_KEY_BYTES)
        content = AESGCM(data_key).encrypt(_NONCE, packed, _associated_data(location))
        return self._wrap(data_key) + content

    def open(self, stored: object, location: StorageLocation) -> bytes:
        """Return the value that was sealed for this location. Raises ``UndecodableValue`` for anything else."""
        parts = _split(stored)
        data_key = self._unwrap(parts)
        try:
            packed = AESGCM(data_key).decrypt(_NONCE, parts.content, _associated_data(location))
        except InvalidTag:
            raise UndecodableValue(
                f"a stored {location.kind} was changed, or copied from another place, so it is not used"
            ) from None
        return self._unpack(packed)

    def rekey(self, stored: object) -> bytes:
        """Return a sealed value that needs only the current payload key. Raises ``UndecodableValue``."""
        parts = _split(stored)
        return self._wrap(self._unwrap(parts)) + parts.content

    def _wrap(self, data_key: bytes) -> bytes:
        """Return all that precedes a value's content. A copy of the header is encrypted too, to authenticate it."""
        header = self.header
        wrapped = header + data_key
        if self.cipher is not None:
            wrapped = self.cipher.encrypt(wrapped)
        return header + len(wrapped).to_bytes(_LENGTH_BYTES) + wrapped

    def _unwrap(self, parts: _EnvelopeParts) -> bytes:
        """Return a value's data key, and check that the header in plain text equals its encrypted copy."""
        is_plain = parts.header == _header_of(NO_KEY)
        unwrapped = self._accepted_without_key(parts) if is_plain else self._decrypted(parts)
        header = unwrapped[:HEADER_BYTES]
        data_key = unwrapped[HEADER_BYTES:]
        if header != parts.header or len(data_key) != _DATA_KEY_BYTES:
            raise UndecodableValue("a stored value's header was changed, so the value is not used")
        return data_key

    def _accepted_without_key(self, parts: _EnvelopeParts) -> bytes:
        """Return an unencrypted data key. A process with a payload key refuses it, since anyone could have made it."""
        if self.cipher is not None and not self.accept_plain:
            raise UndecodableValue(
                "a stored value is not encrypted, so it is not used: if it is from before the key was set, set "
                "COUNTERMAND_ACCEPT_PLAIN_PAYLOADS=true, and run 'countermand admin rekey'"
            )
        return parts.wrapped_key

    def _decrypted(self, parts: _EnvelopeParts) -> bytes:
        needs_key = f"a stored value needs the key {key_id_in(parts.header)!r}: add it to COUNTERMAND_PAYLOAD_KEY"
        if self.cipher is None:
            raise UndecodableValue(needs_key)
        try:
            return self.cipher.decrypt(parts.wrapped_key)
        except Exception as error:
            # A custom cipher may raise anything.
            raise UndecodableValue(f"{needs_key}; if it is there, the value was changed") from error

    def _pack(self, plain: bytes) -> bytes:
        """Compress a large value, and prefix any value with a byte that says whether it is compressed."""
        if len(plain) > self.compress_above:
            return _ZSTD + zstd.compress(plain, 1)
        return _PLAIN + plain

    def _unpack(self, packed: bytes) -> bytes:
        marker = packed[:1]
        plain = packed[1:]
        if marker in {_ZSTD, _ZLIB}:
            plain = self._decompress(plain, marker)
        elif marker != _PLAIN:
            raise UndecodableValue("a stored value has an unknown compression")
        if len(plain) > self.max_bytes:
            raise UndecodableValue(f"a stored value has more than {self.max_bytes:,} bytes")
        return plain

    def _decompress(self, compressed: bytes, marker: bytes) -> bytes:
        decompressor = zstd.ZstdDecompressor() if marker == _ZSTD else zlib.decompressobj()
        try:
            # With a limit, because a few bytes can expand to gigabytes.
            plain = decompressor.decompress(compressed, self.max_bytes + 1)
        except (zstd.ZstdError, zlib.error) as error:
            raise UndecodableValue("a stored value can't be decompressed") from error
        # Either the input has ended too early, or the output has reached the limit.
        if not decompressor.eof:
            raise UndecodableValue(f"a stored value is cut off, or has more than {self.max_bytes:,} bytes")
        return plain


def content_of(stored: object) -> bytes:
    """The part of a sealed value that ``rekey`` leaves as it is; empty for anything that is not a sealed value."""
    try:
        return _split(stored).content
    except UndecodableValue:
        return b""


def key_id_in(stored: bytes) -> str:
    """The id of the key that a sealed value, or only its header, names."""
    return stored[len(_VERSION) : HEADER_BYTES].decode(errors="replace").strip()


def _header_of(key_id: str) -> bytes:
    return _VERSION + key_id.encode()[:_KEY_ID_BYTES].ljust(_KEY_ID_BYTES)


def _associated_data(location: StorageLocation) -> bytes:
    return _LOCATION_ENCODER.encode(location).encode()


def _split(stored: object) -> _EnvelopeParts:
    key_start = HEADER_BYTES + _LENGTH_BYTES
    if not isinstance(stored, bytes) or len(stored) < key_start:
        raise UndecodableValue("a stored value is not in Countermand's format, so it is not used")
    if not stored.startswith(_VERSION):
        raise UndecodableValue(
            f"a stored value has the format {stored[0]}, and this version of Countermand reads only {_VERSION[0]}: "
            "upgrade it; if no newer version has run, the value was changed"
        )
    key_end = key_start + int.from_bytes(stored[HEADER_BYTES:key_start])
    return _EnvelopeParts(stored[:HEADER_BYTES], stored[key_start:key_end], stored[key_end:])
