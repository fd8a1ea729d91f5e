"""Signing keys, and the keyring: which public key a verifier trusts for which part of the log.

Each key is trusted for a range of leaves. Say that key B replaces key A when the log has 500 leaves. The keyring then
trusts A for the leaves 0 to 499, and B from 500 on. Old receipts still verify, and a thief of A can't add new ones.
"""

import base64
import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from pydantic import Field, ValidationError

from countermand._files import make_private_folder
from countermand.saga.audit.chain import AuditSigner
from countermand.saga.model.errors import AuditError
from countermand.saga.model.types import FrozenModel

KEY_VARIABLE = "COUNTERMAND_AUDIT_KEY"
KEY_FILE = "audit.key"
KEYRING_FILE = "audit-keys.json"

# The first line of a development key's file, by which it is recognized: never change it.
_DEVELOPMENT_NOTE = b"Countermand audit, development key: made by itself, guarded by nobody. Not for production.\n"


def key_id(public: bytes, *, development: bool = False) -> str:
    """A key's id, derived from its SHA-256 so that two keys never share one. The prefix marks a development key."""
    prefix = "development-" if development else "ed25519-"
    return prefix + hashlib.sha256(public).hexdigest()[:16]


class LocalSigner:
    """Signs with a private key held in this process."""

    def __init__(self, private: Ed25519PrivateKey, *, development: bool = False) -> None:
        self._private = private
        self.public = private.public_key().public_bytes_raw()
        self.key_id = key_id(self.public, development=development)

    def sign(self, data: bytes) -> bytes:
        """The signature, 64 bytes."""
        return self._private.sign(data)


class TrustedKey(FrozenModel):
    """A public key and the leaves that it may sign: from ``since`` up to, not including, ``until``."""

    id: str
    public: str = Field(description="Base64 of the raw 32 bytes.")
    since: int = Field(default=0, ge=0)
    until: int | None = Field(default=None, ge=0)

    def verifies(self, data: bytes, signature: str) -> bool:
        """Whether ``signature`` (base64) is this key's signature of ``data``."""
        try:
            key = Ed25519PublicKey.from_public_bytes(base64.b64decode(self.public))
            key.verify(base64.b64decode(signature), data)
        except InvalidSignature, ValueError:
            return False
        return True

    def covers(self, leaf: int) -> bool:
        """Whether the key was in use when the leaf was appended."""
        return self.since <= leaf and (self.until is None or leaf < self.until)


class Keyring(FrozenModel):
    """All public keys that ever signed the log. Verifiers trust it: store it where the log's writers can't write."""

    keys: tuple[TrustedKey, ...] = ()

    def find(self, id_: str) -> TrustedKey | None:
        """The key with this id, or None."""
        return next((key for key in self.keys if key.id == id_), None)

    def rotated_to(self, signer: AuditSigner, size: int) -> Keyring:
        """A keyring in which only ``signer`` may sign from leaf ``size`` on.

        Raises:
            AuditError: The key was retired: its new signatures would be indistinguishable from its old ones.
        """
        known = self.find(signer.key_id)
        if known is not None:
            if known.until is not None:
                raise AuditError(f"{known.id} was retired at leaf {known.until}: sign with a new key")
            return self

        retired: list[TrustedKey] = []
        for key in self.keys:
            until = size if key.until is None else key.until
            retired.append(key.model_copy(update={"until": until}))
        return Keyring(keys=(*retired, _trusted_key_of(signer, since=size)))


def _trusted_key_of(signer: AuditSigner, *, since: int) -> TrustedKey:
    return TrustedKey(id=signer.key_id, public=base64.b64encode(signer.public).decode(), since=since)


def load_signer(folder: Path, environment: Mapping[str, str] = os.environ) -> LocalSigner:
    """The signing key from ``COUNTERMAND_AUDIT_KEY`` (PEM), or else from the folder's ``audit.key``.

    Raises:
        AuditError: No key is configured, or it is not an Ed25519 key in PEM.
    """
    pem = environment.get(KEY_VARIABLE, "").encode()
    source = KEY_VARIABLE
    if not pem:
        path = folder / KEY_FILE
        source = str(path)
        if not path.exists():
            raise AuditError(
                f"no audit key: set {KEY_VARIABLE} to the output of `openssl genpkey -algorithm ed25519`, "
                f"or save that as {path}"
            )
        pem = path.read_bytes()

    try:
        private = load_pem_private_key(pem, password=None)
    except (ValueError, TypeError) as error:
        raise AuditError(f"{source}: not a private key in PEM without a password: {error}") from error
    if not isinstance(private, Ed25519PrivateKey):
        raise AuditError(f"{source}: not an Ed25519 key: create one with `openssl genpkey -algorithm ed25519`")
    return LocalSigner(private, development=pem.startswith(_DEVELOPMENT_NOTE))


def create_development_key(folder: Path, size: int = 0) -> LocalSigner:
    """Create a development key in the folder, readable by its owner only, and trust it from leaf ``size`` on.

    Raises:
        AuditError: The folder already contains a key.
    """
    private = Ed25519PrivateKey.generate()
    path = folder / KEY_FILE
    make_private_folder(folder)
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError as error:
        raise AuditError(f"{path} already exists: move it away first; {KEYRING_FILE} keeps its public key") from error
    with os.fdopen(descriptor, "wb") as file:
        file.write(_DEVELOPMENT_NOTE + private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    signer = LocalSigner(private, development=True)
    trust(folder / KEYRING_FILE, signer, size)
    return signer


def trust(path: Path, signer: AuditSigner, size: int) -> Keyring:
    """Update the keyring at ``path`` so that only ``signer`` may sign from leaf ``size`` on."""
    previous = read_keyring(path) if path.exists() else Keyring()
    keyring = previous.rotated_to(signer, size)

    # Write and then rename, so that a reader never sees half a file.
    fresh = path.with_suffix(".new")
    fresh.write_text(keyring.model_dump_json(indent=2) + "\n")
    fresh.replace(path)
    return keyring


def trusted_keys(path: Path | None, signer: AuditSigner | None) -> Keyring:
    """Return the keyring at ``path``, if there is one, plus this process's signing key if the keyring lacks it.

    So a process can read the records that it has signed, even before ``countermand audit trust`` has been run.
    """
    keyring = read_keyring(path) if path and path.exists() else Keyring()
    if signer is None or keyring.find(signer.key_id):
        return keyring
    return Keyring(keys=(*keyring.keys, _trusted_key_of(signer, since=0)))


def read_keyring(path: Path) -> Keyring:
    """Read a keyring file.

    Raises:
        AuditError: The file does not exist or is not a keyring.
    """
    try:
        return Keyring.model_validate_json(path.read_bytes())
    except FileNotFoundError as error:
        raise AuditError(f"no keyring at {path}: `countermand audit trust` creates it") from error
    except ValidationError as error:
        raise AuditError(f"{path}: not a keyring: {error.errors()[0]['msg']}") from error
