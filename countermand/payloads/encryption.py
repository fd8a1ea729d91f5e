"""Encryption of the payloads in Temporal and values in Redis: a cipher, and the payload codec that uses it.

The key also proves who has written a payload. Anyone who can reach Temporal can send a signal to a saga, but without
the key its argument is not encrypted, so it is refused. In a workflow, the codec can't raise that error itself (see
``in_workflow``). It replaces the payload by one with the encoding ``binary/refused``, and the converter for that
encoding, ``_UnreadablePayloadConverter``, raises the error.
"""

import base64
import hashlib
import os
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import NoReturn, Self, override

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from temporalio.api.common.v1 import Payload
from temporalio.contrib.pydantic import PydanticPayloadConverter
from temporalio.converter import (
    CompositePayloadConverter,
    EncodingPayloadConverter,
    PayloadCodec,
    SerializationContext,
    WithSerializationContext,
    WorkflowSerializationContext,
)

from countermand.saga.model.errors import CountermandError
from countermand.saga.storage.envelope import Cipher, EnvelopeCodec, key_ids_of

KEY_VARIABLE = "COUNTERMAND_PAYLOAD_KEY"
KEY_FILE = "payload.key"

_ENCODING = b"binary/encrypted"
_KEY_ID = "encryption-key-id"
"""The payload's metadata, named as in Temporal's samples."""

_REFUSED = b"binary/refused"

_NOT_STARTED = Payload(metadata={"encoding": b"json/plain"}, data=b'"ACTIVITY_ID_NOT_STARTED"')
"""The one plain payload that is accepted: the server writes it when it cancels an activity that no worker has taken."""

_KEY_BYTES = 32
_NONCE_BYTES = 12


class EncryptionError(CountermandError):
    """A key is invalid, or stored data was encrypted with a different key."""


class AesGcmCipher:
    """A ``Cipher``: AES-256-GCM (NIST SP 800-38D), with a random nonce in front of each ciphertext.

    Args:
        keys: 32 bytes each. The first encrypts; all decrypt, so that keys can be rotated.
    """

    def __init__(self, keys: Sequence[bytes]) -> None:
        self._keys = [AESGCM(key) for key in keys]
        self.key_ids = tuple(hashlib.sha256(b"payload key" + key).hexdigest()[:8] for key in keys)
        """Names the keys, in their order, without revealing them."""

    def encrypt(self, data: bytes, /) -> bytes:
        """Encrypt and authenticate."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._keys[0].encrypt(nonce, data, None)

    def decrypt(self, data: bytes, /) -> bytes:
        """Decrypt. Raises ``EncryptionError`` if no key fits."""
        for key in self._keys:
            try:
                return key.decrypt(data[:_NONCE_BYTES], data[_NONCE_BYTES:], None)
            except InvalidTag, ValueError:
                continue
        raise EncryptionError(f"the stored data was encrypted with a different key: add that key to {KEY_VARIABLE}")


class EncryptingCodec(PayloadCodec, WithSerializationContext):
    """Encrypts whole payloads, and refuses those that no holder of the key has written.

    Args:
        cipher: The keys.
        accept_plain: Read unencrypted payloads too, from before the key was set. Anyone can write those.
        in_workflow: Leave it to the payload converter to raise the error. A codec's error fails the workflow's task, so
            one forged signal would stop a saga forever. A converter's error only drops a signal or rejects an update.
    """

    def __init__(self, cipher: Cipher, *, accept_plain: bool = False, in_workflow: bool = False) -> None:
        self._cipher = cipher
        self._accept_plain = accept_plain
        self._in_workflow = in_workflow

    @property
    def envelope(self) -> EnvelopeCodec:
        """The envelope with the same keys, for the records that a client with this codec reads and writes."""
        return EnvelopeCodec(self._cipher, self._accept_plain)

    @override
    def with_context(self, context: SerializationContext) -> Self:
        in_workflow = isinstance(context, WorkflowSerializationContext)
        if in_workflow == self._in_workflow:
            # For another codec, the SDK would build a whole converter, three times for each payload.
            return self
        return type(self)(self._cipher, accept_plain=self._accept_plain, in_workflow=in_workflow)

    @override
    async def encode(self, payloads: Sequence[Payload]) -> list[Payload]:
        metadata = {"encoding": _ENCODING}
        if key_ids := key_ids_of(self._cipher):
            metadata[_KEY_ID] = key_ids[0].encode()
        return [
            Payload(metadata=metadata, data=self._cipher.encrypt(payload.SerializeToString())) for payload in payloads
        ]

    @override
    async def decode(self, payloads: Sequence[Payload]) -> list[Payload]:
        decoded: list[Payload] = []
        for payload in payloads:
            try:
                decoded.append(self._decrypted(payload))
            except EncryptionError as error:
                if not self._in_workflow:
                    raise
                decoded.append(Payload(metadata={"encoding": _REFUSED}, data=str(error).encode()))
        return decoded

    def _decrypted(self, payload: Payload) -> Payload:
        """Decrypt a payload. Raises ``EncryptionError`` if no key fits, or if it is plain and that is not allowed."""
        if payload.metadata.get("encoding") != _ENCODING:
            # In a workflow's context, the same bytes would be the argument of a forged signal or update.
            is_from_server = payload == _NOT_STARTED and not self._in_workflow
            if self._accept_plain or is_from_server:
                return payload
            raise EncryptionError(
                f"a payload is not encrypted, so it is refused: give its sender the key ({KEY_VARIABLE}), or, if it is "
                "from before the key was set, set COUNTERMAND_ACCEPT_PLAIN_PAYLOADS=true until its workflow has expired"
            )
        try:
            return Payload.FromString(self._cipher.decrypt(payload.data))
        except Exception as error:
            # A custom cipher may raise anything.
            raise EncryptionError(f"{error} (key {key_id_of(payload) or 'without an id'})") from error


def key_id_of(payload: Payload) -> str:
    """The id of the key that encrypted a payload; empty if it is not encrypted, or by a custom cipher."""
    return payload.metadata.get(_KEY_ID, b"").decode(errors="replace")


class UnencryptedPayloadConverter(CompositePayloadConverter):
    """Converts pydantic models, and reports payloads that are encrypted or were refused.

    A process without a key has no codec, and would report an encrypted payload only as an unknown encoding. A codec
    that only reports this would be simpler, but the SDK's workers handle each payload much slower if there is one.
    """

    def __init__(self) -> None:
        super().__init__(*_shared_converters())


@cache
def _shared_converters() -> tuple[EncodingPayloadConverter, ...]:
    """The SDK builds a converter for almost every payload. Shared parts keep pydantic's type adapters cached."""
    return (
        *PydanticPayloadConverter().converters.values(),
        _UnreadablePayloadConverter(_ENCODING),
        _UnreadablePayloadConverter(_REFUSED),
    )


class _UnreadablePayloadConverter(EncodingPayloadConverter):
    """The converter of payloads that the codec has refused, and of encrypted ones in a process without a key."""

    def __init__(self, encoding: bytes) -> None:
        self._encoding = encoding

    @property
    @override
    def encoding(self) -> str:
        return self._encoding.decode()

    @override
    def to_payload(self, value: object) -> Payload | None:
        return None

    @override
    def from_payload(self, payload: Payload, type_hint: type | None = None) -> NoReturn:
        if self._encoding == _REFUSED:
            raise EncryptionError(payload.data.decode(errors="replace"))
        raise EncryptionError(f"the stored data is encrypted: set {KEY_VARIABLE} to the key that the workers use")


def new_key() -> str:
    """A random key, as ``load_cipher`` reads it."""
    return base64.b64encode(os.urandom(_KEY_BYTES)).decode()


def load_cipher(folder: Path, environment: Mapping[str, str] = os.environ) -> AesGcmCipher | None:
    """The cipher with the keys from ``COUNTERMAND_PAYLOAD_KEY``, or else from the folder's ``payload.key``.

    A key is 32 bytes in base64. Several keys are separated by white space, the newest first. None: there is no key.
    Embedded servers create the file at their first start, so call this after ``use_servers``.

    Raises:
        EncryptionError: A key is malformed.
    """
    given = environment.get(KEY_VARIABLE, "")
    source = KEY_VARIABLE
    if not given.strip():
        path = folder / KEY_FILE
        if not path.exists():
            return None
        given = path.read_text(errors="replace")
        source = str(path)

    try:
        keys = [base64.b64decode(key, validate=True) for key in given.split()]
    except ValueError:
        keys = []
    if not keys or any(len(key) != _KEY_BYTES for key in keys):
        raise EncryptionError(f"{source}: a key must be 32 bytes in base64; generate one with: openssl rand -base64 32")
    return AesGcmCipher(keys)
