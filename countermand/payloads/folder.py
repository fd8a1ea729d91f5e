"""Keeps large payloads in a folder instead of in Temporal's histories, by Temporal's external storage."""

import asyncio
import hashlib
import os
import re
import uuid
from collections.abc import Sequence
from pathlib import Path

from temporalio.api.common.v1 import Payload
from temporalio.converter import (
    ExternalStorage,
    StorageDriver,
    StorageDriverClaim,
    StorageDriverRetrieveContext,
    StorageDriverStoreContext,
)
from typing_extensions import override

from countermand._private_files import make_private_folder
from countermand.saga.model.errors import CountermandError

_DIGEST = "sha256"


class PayloadMissing(CountermandError):
    """A payload's file can't be read, or was changed."""


class PayloadFolder(StorageDriver):
    """Files named by the digest of their content. All clients and workers need the same folder.

    Payloads are encrypted first, if there is a key. Nothing deletes the files: a history needs them until its retention
    ends. A file that is used again gets a new time, so old files may be deleted by their age.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    @override
    def name(self) -> str:
        return "countermand.folder"

    @override
    async def store(self, context: StorageDriverStoreContext, payloads: Sequence[Payload]) -> list[StorageDriverClaim]:
        return [await asyncio.to_thread(self._write, payload.SerializeToString()) for payload in payloads]

    @override
    async def retrieve(
        self, context: StorageDriverRetrieveContext, claims: Sequence[StorageDriverClaim]
    ) -> list[Payload]:
        return [await asyncio.to_thread(self._read, claim.claim_data[_DIGEST]) for claim in claims]

    def _write(self, content: bytes) -> StorageDriverClaim:
        digest = hashlib.sha256(content).hexdigest()
        make_private_folder(self._folder)
        # Renamed once it is complete, since another process may read it at any time.
        new = self._folder / f".{uuid.uuid4().hex}"
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        new.rename(self._folder / digest)
        return StorageDriverClaim({_DIGEST: digest})

    def _read(self, digest: str) -> Payload:
        if not re.fullmatch(r"[0-9a-f]{64}", digest):
            raise PayloadMissing("a history refers to a payload's file by an invalid name: it was forged")
        path = self._folder / digest
        try:
            content = path.read_bytes()
        except OSError as error:
            raise PayloadMissing(f"{path} has a part of a history, and can't be read: {error.strerror}") from error
        if hashlib.sha256(content).hexdigest() != digest:
            raise PayloadMissing(f"{path} has a part of a history, and was changed")
        return Payload.FromString(content)


def storage_in(folder: Path | None) -> ExternalStorage | None:
    """Temporal's external storage in a folder, for payloads over 256 KiB; None without a folder."""
    return ExternalStorage(drivers=[PayloadFolder(folder)]) if folder else None
