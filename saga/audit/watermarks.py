"""Notices that a database has gone back in time.

A restored database is a valid, shorter log, and nothing in it shows the loss. So each machine keeps the newest head
that it has signed in a file, the log's watermark. Say the watermark has size 120, and a backup has 100 receipts. Until
``countermand admin restore`` has declared that gap, the log takes no receipt, and a missing record proves nothing.

One state folder may serve several logs, so a watermark's file is named ``<first leaf>.<address>.json``. The first leaf
identifies a log, also after it was restored on another server. An empty log has only its address: it is behind if this
machine has signed a head at that address, and otherwise it is new.

A lock is taken long before its saga appends to the log. So the rows that sagas share have a watermark of their own,
``<epoch>.writes`` (``saga/records/shared_database.py``).
"""

import uuid
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple, override

from pydantic import Field, ValidationError
from sqlalchemy import Connection, bindparam, select

from countermand.saga.audit.chain import AuditReceipt, TreeHead, canonical_json, sha256
from countermand.saga.audit.database import MerkleNodeRow, ReceiptRow, TreeHeadRow
from countermand.saga.model.errors import AuditLogRewound
from countermand.saga.model.types import FrozenModel
from countermand.saga.storage.disks import replace_file

RESTORES = "countermand/restore"
"""The pseudo saga id under which the log stores the entries that declare a restore."""

# Each append runs these, and building a statement takes as long as running it.
_FIRST_LEAF = select(MerkleNodeRow.hash).filter_by(level=0, index=0)
_HEAD = select(TreeHeadRow.body).filter_by(size=bindparam("size"))

_LAST_RESTORE = select(ReceiptRow.body).filter_by(saga=RESTORES).order_by(ReceiptRow.n.desc()).limit(1)


class LogId(NamedTuple):
    """Identifies a log by two digests. ``first_leaf`` is empty while the log is."""

    first_leaf: str
    address: str

    def may_be(self, other: LogId) -> bool:
        """Whether this log may be the ``other``, as it is now or as a backup has it."""
        if self.first_leaf:
            return self.first_leaf == other.first_leaf
        return self.address == other.address


class WriteCount(FrozenModel):
    """How often a machine has changed a namespace's shared rows in one epoch. ``writer`` is its random id."""

    writer: str
    writes: int = 0
    time: datetime = Field(default_factory=lambda: datetime.now(UTC))


class WatermarkStore:
    """The watermarks in a state folder: one for each log that its processes have written to."""

    def __init__(self, state_folder: Path) -> None:
        self._state_folder = state_folder
        self._folder = state_folder / "audit-watermarks"

    def identify(self, connection: Connection) -> LogId:
        """Return the id of the log that a connection leads to."""
        first_leaf = connection.scalar(_FIRST_LEAF)
        url = connection.engine.url
        # The state folder may move, with a database in it.
        address = f"{url.host}:{url.port}/{url.database}".replace(str(self._state_folder), "")
        return LogId(
            first_leaf=first_leaf[:8].hex() if isinstance(first_leaf, bytes) else "",
            address=sha256(address.encode())[:16],
        )

    def advance(self, log: LogId, head: TreeHead) -> None:
        """Keep a head that the log has committed."""
        self._write(f"{log.first_leaf}.{log.address}.json", canonical_json(head))

    def keep_write_count(self, epoch: str, count: WriteCount) -> None:
        """Keep a count that the database has committed."""
        self._write(_file_of_count(epoch), count.model_dump_json().encode())

    def last_write_count(self, epoch: str) -> WriteCount:
        """The count that was kept last, or that of a new machine."""
        try:
            return WriteCount.model_validate_json((self._folder / _file_of_count(epoch)).read_bytes())
        except FileNotFoundError, ValidationError:
            # A power failure may leave an empty file.
            return WriteCount(writer=uuid.uuid4().hex)

    def check(self, connection: Connection) -> LogId | None:
        """Return the log's id. Raises ``AuditLogRewound`` if it lacks its watermark, and no later restore was declared.

        Call it first in a transaction. A watermark that is read after the transaction's snapshot was taken could be
        that of a later append.
        """
        watermarks = self._read()
        log = self.identify(connection)
        own = [head for log_id, head in watermarks.items() if log.may_be(log_id)]
        if not own:
            # This machine has never written to this log.
            return log

        watermark = max(own, key=lambda head: head.time)
        stored_head = connection.scalar(_HEAD, {"size": watermark.size})
        if stored_head == canonical_json(watermark).decode():
            return log

        # The log has lost that head. Only a restore that was declared after the head was signed explains this.
        restore = connection.scalar(_LAST_RESTORE)
        if restore is None or AuditReceipt.model_validate_json(restore).time < watermark.time:
            raise AuditLogRewound(watermark.time)
        return log

    def _write(self, name: str, content: bytes) -> None:
        replace_file(self._folder / name, content)

    def _read(self) -> dict[LogId, TreeHead]:
        watermarks: dict[LogId, TreeHead] = {}
        for path in self._folder.glob("*.json"):
            first_leaf, _, address = path.stem.partition(".")
            # A power failure may leave an empty file. The next append replaces it.
            with suppress(ValidationError):
                watermarks[LogId(first_leaf, address)] = TreeHead.model_validate_json(path.read_bytes())
        return watermarks


class _NoWatermarks(WatermarkStore):
    """For a database that no state folder belongs to. It keeps nothing, and so notices nothing."""

    def __init__(self) -> None:
        super().__init__(Path())

    @override
    def check(self, connection: Connection) -> None:
        return None

    @override
    def last_write_count(self, epoch: str) -> WriteCount:
        return WriteCount(writer="")

    @override
    def _write(self, name: str, content: bytes) -> None:
        pass


NO_WATERMARKS: WatermarkStore = _NoWatermarks()


def _file_of_count(epoch: str) -> str:
    return f"{sha256(epoch.encode())[:16]}.writes"
