"""The stored form of a value in Redis: compressed if large, encrypted if there is a cipher, bounded in size."""

import zlib
from dataclasses import dataclass
from typing import Protocol

_PLAIN, _ZLIB = b"j", b"z"


class Cipher(Protocol):
    """Authenticated encryption of stored data. Implement it to use your own keys or a KMS.

    Example::

        CountermandPlugin(tools, cipher=Fernet(key))  # from cryptography.fernet
    """

    def encrypt(self, data: bytes, /) -> bytes:
        """Encrypt and authenticate."""
        ...

    def decrypt(self, data: bytes, /) -> bytes:
        """Decrypt. Raises any exception if ``data`` is not authentic."""
        ...


class Undecodable(ValueError):
    """The bytes were not written by this encoding."""


@dataclass(frozen=True)
class Encoding:
    """Encodes and decodes values. Sizes are in bytes of the plain value.

    Args:
        max_bytes: The largest value that is written or decompressed.
        compress_above: Larger values are compressed, at zlib's fastest level because a turn waits for it.
        cipher: Encrypts stored values; None stores plain text.
    """

    max_bytes: int = 8 * 2**20
    compress_above: int = 16 * 2**10
    cipher: Cipher | None = None

    @property
    def max_stored_bytes(self) -> int:
        """The largest size in Redis, which allows for ciphers that produce text."""
        return 2 * self.max_bytes

    def encode(self, plain: bytes) -> bytes:
        """The stored form of a value of at most ``max_bytes``."""
        data = _ZLIB + zlib.compress(plain, 1) if len(plain) > self.compress_above else _PLAIN + plain
        return self.cipher.encrypt(data) if self.cipher else data

    def decode(self, stored: bytes) -> bytes:
        """Decode a stored value.

        Raises:
            Undecodable: The bytes were not written by this encoding, are not authentic, or exceed ``max_bytes``.
        """
        data = self._decrypt(stored)
        marker, body = data[:1], data[1:]
        if marker == _ZLIB:
            body = self._inflate(body)
        elif marker != _PLAIN:
            raise Undecodable("unknown marker")
        if len(body) > self.max_bytes:
            raise Undecodable("too large")
        return body

    def _decrypt(self, stored: bytes) -> bytes:
        if self.cipher is None:
            return stored
        try:
            return self.cipher.decrypt(stored)
        except Exception as error:
            raise Undecodable("not authentic") from error

    def _inflate(self, body: bytes) -> bytes:
        inflater = zlib.decompressobj()
        try:
            # With a limit, because a few bytes can expand to gigabytes.
            plain = inflater.decompress(body, self.max_bytes + 1)
        except zlib.error as error:
            raise Undecodable("not zlib") from error
        if not inflater.eof:
            raise Undecodable("truncated, or too large")
        return plain
