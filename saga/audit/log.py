"""Appends to the audit log. ``chain.py`` explains its receipts, leaves and heads.

An append is one transaction, which adds a saga's entries, their receipt, the tree's new nodes and a signed head. The
head is then published outside the database, where a later change of the database can't reach it.

Appends run as Temporal activities, which are retried. So if the log already has these entries for this saga, an append
returns their receipt and writes nothing.
"""

import logging
import os
import secrets
import shlex
import subprocess
import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from pydantic import ValidationError
from sqlalchemy import Connection, bindparam, delete, func, insert, select

from countermand.saga.audit.chain import (
    Receipt,
    RecordSeal,
    TreeHead,
    canonical_json,
    completed_by,
    content_hash,
    leaf_hash,
    nodes_of,
    range_hash,
    serialize_entry,
    sha256,
    sign_head,
    sign_receipt,
)
from countermand.saga.audit.database import (
    LOG_SCHEMA,
    SALT_SCHEMA,
    EntryRow,
    HeadRow,
    NodeRow,
    ReceiptRow,
    SaltRow,
    fetch_nodes,
)
from countermand.saga.audit.entries import Entry, SagaEntries
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, Signer, load_signer, trusted_keys
from countermand.saga.audit.watermarks import RESTORES, LogId, Watermarks
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database, truncate_journal, writing

_SALT_BYTES = 32
_SALT = select(SaltRow.salt).filter_by(saga=bindparam("saga"))

LOG_FILE = "audit.db"
SALTS_FILE = "audit-salts.db"
HEADS_FILE = "audit-heads.jsonl"


RECORD_RETENTION = timedelta(days=180)

# Appends run one at a time, and building a statement takes as long as running it.
_RECEIPTS = select(ReceiptRow.content, ReceiptRow.body).filter_by(saga=bindparam("saga")).order_by(ReceiptRow.n)
_SIZE = select(func.max(HeadRow.size))

RecordWriter = Callable[[Connection, int], RecordSeal]
"""Writes a saga's record in the receipt's transaction, given its leaf number, and returns the seal to sign."""

WITNESS_TIMEOUT = 10
"""How long the witness command may run, in seconds."""

_log = logging.getLogger(__name__)


# The sagas' salts, stored apart from the log. Deleting a salt makes its saga's digests unprovable for good.


class Salts:
    """One random salt per saga, in a database given by path (SQLite) or SQLAlchemy URL.

    If a saga is amended after its salt was deleted, it gets a new salt; its earlier digests stay unprovable.
    """

    def __init__(self, where: str | Path, *, create: bool = True) -> None:
        self._engine = open_database(where, SALT_SCHEMA, create=create)

    def find(self, saga_id: str) -> bytes | None:
        """The saga's salt; None if it never had one, or if that was deleted."""
        with self._engine.connect() as connection:
            return connection.scalar(_SALT, {"saga": saga_id})

    def get_or_create(self, saga_id: str) -> bytes:
        """The saga's salt; concurrent callers get the same one."""
        with writing(self._engine) as connection:
            known = connection.scalar(_SALT, {"saga": saga_id})
            if known is None:
                known = secrets.token_bytes(_SALT_BYTES)
                connection.execute(insert(SaltRow), {"saga": saga_id, "salt": known})
            return known

    def forget(self, saga_id: str) -> bool:
        """Delete the saga's salt. Returns whether it had one."""
        with writing(self._engine) as connection:
            deleted_rows = connection.execute(delete(SaltRow).where(SaltRow.saga == saga_id)).rowcount
        truncate_journal(self._engine)
        return deleted_rows > 0

    def close(self) -> None:
        """Close the connections."""
        self._engine.dispose()


class _Written(NamedTuple):
    """The result of an append. ``head`` is None if the log had the entries already."""

    receipt: Receipt
    head: TreeHead | None = None
    log_id: LogId | None = None


class AuditLog:
    """Writes to a log. Several processes may write to the same log; their appends run one at a time.

    Args:
        where: Path (SQLite) or SQLAlchemy URL. Created if it does not exist.
        salts: The sagas' salts.
        signer: Signs receipts and heads.
        keyring: File with the earlier keys, whose receipts sign older records.
        heads: File to publish each head to, ideally on storage that this process can only append to.
        watermarks: Where this machine keeps the newest head, by which it notices a log that has gone back in time.
        witness: A command that receives each head on its standard input.
        record_retention: How long the records of closed sagas are kept in its database; the log itself is forever.
    """

    def __init__(
        self,
        where: str | Path,
        *,
        salts: Salts,
        signer: Signer,
        keyring: Path | None = None,
        heads: Path | None = None,
        watermarks: Watermarks | None = None,
        witness: str = "",
        record_retention: timedelta = RECORD_RETENTION,
    ) -> None:
        self.engine = open_database(where, LOG_SCHEMA, create=True)
        self.record_retention = record_retention
        self.watermarks = watermarks
        self._salts = salts
        self._signer = signer
        self._keyring = keyring
        self._heads = heads
        self._witness = witness
        # SQLite's own way to wait for another writer is to sleep and try again, for seconds if there are many.
        self._append_lock = threading.Lock()

    @classmethod
    def in_folder(
        cls,
        folder: Path,
        *,
        database: str = "",
        salts: str = "",
        witness: str = "",
        record_retention: timedelta = RECORD_RETENTION,
    ) -> "AuditLog":
        """The log of a state folder, in which the signing key must exist.

        Args:
            folder: The folder.
            database: Path or SQLAlchemy URL of the log, if it is not in the folder.
            salts: The same for the salts.
            witness: See above.
            record_retention: See above.
        """
        signer = load_signer(folder)
        salt_store = Salts(salts or folder / SALTS_FILE)
        return cls(
            database or folder / LOG_FILE,
            salts=salt_store,
            signer=signer,
            keyring=folder / KEYRING_FILE,
            heads=folder / HEADS_FILE,
            watermarks=Watermarks(folder),
            witness=witness,
            record_retention=record_retention,
        )

    def append(self, saga_id: str, entries: Sequence[Entry], record: RecordWriter | None = None) -> Receipt:
        """Append a saga's entries and return their receipt. Blocks for a few milliseconds.

        Appending the same entries again returns the existing receipt. Other entries of the same saga get another
        receipt, an amendment that refers to the previous one. ``record`` writes the saga's record in the same
        transaction.

        Raises:
            pydantic.ValidationError: There are no entries, or they are not numbered from 1.
            LogBehind: The log has gone back in time. An append would fork it, unless it declares the restore.
            AuditError: The database is unavailable, or a part of the log is missing.
        """
        batch = SagaEntries(saga_id=saga_id, entries=tuple(entries))
        with self._append_lock:
            written = self._write(batch, record)
            # A repeated append has written nothing, so it has no head to keep or to publish.
            if self.watermarks and written.log_id and written.head:
                self.watermarks.advance(written.log_id, written.head)
        if written.head is not None:
            self._publish(written.head)
        return written.receipt

    def trusted_keys(self) -> Keyring:
        """The keys whose receipts this process trusts. Reads a file."""
        return trusted_keys(self._keyring, self._signer)

    def close(self) -> None:
        """Close the connections."""
        self.engine.dispose()
        self._salts.close()

    def _write(self, batch: SagaEntries, record: RecordWriter | None) -> _Written:
        """Write a saga's entries, unless the log has them."""
        saga_id = batch.saga_id
        salt = self._salts.get_or_create(saga_id)
        bodies = [serialize_entry(entry, salt) for entry in batch.entries]
        digests = [sha256(body) for body in bodies]
        content = content_hash(digests)

        with writing(self.engine) as connection:
            # A log that has lost receipts accepts only the entry that declares its restore.
            if self.watermarks is not None and saga_id != RESTORES:
                self.watermarks.check(connection)

            earlier_receipts = connection.execute(_RECEIPTS, {"saga": saga_id}).all()
            for earlier in earlier_receipts:
                if earlier.content == content:
                    return _Written(Receipt.model_validate_json(earlier.body))

            now = datetime.now(UTC)
            leaf = connection.scalar(_SIZE) or 0
            n = len(earlier_receipts) + 1
            previous = sha256(earlier_receipts[-1].body.encode()) if earlier_receipts else None
            # The record is written first, because the receipt signs its seal.
            seal = record(connection, leaf) if record else None
            receipt = sign_receipt(saga_id, n, previous, digests, time=now, signer=self._signer, record=seal)

            receipt_body = canonical_json(receipt)
            row = {"leaf": leaf, "saga": saga_id, "n": n, "content": content, "body": receipt_body.decode()}
            connection.execute(insert(ReceiptRow), row)
            entry_rows = [{"leaf": leaf, "seq": seq, "body": body.decode()} for seq, body in enumerate(bodies, start=1)]
            connection.execute(insert(EntryRow), entry_rows)

            head = self._add_leaf(connection, leaf, leaf_hash(receipt_body), now)
            # A log is identified by its first leaf, which this very append may have added.
            log_id = self.watermarks.identify(connection) if self.watermarks else None
            return _Written(receipt, head, log_id)

    def _publish(self, head: TreeHead) -> None:
        if self._heads is not None:
            publish_head(self._heads, head)
        if self._witness:
            show_to_witness(self._witness, head)

    def _add_leaf(self, connection: Connection, leaf: int, hashed: bytes, now: datetime) -> TreeHead:
        """Add a leaf to the stored tree, and sign and store the tree's new head."""
        # The subtrees that make up the old tree are all that the new nodes and the new root are computed from.
        stored = fetch_nodes(connection, nodes_of((0, leaf)))
        new = dict(completed_by(leaf, hashed, stored))
        connection.execute(
            insert(NodeRow),
            [{"level": level, "index": index, "hash": value} for (level, index), value in new.items()],
        )

        root = range_hash((0, leaf + 1), lambda node: new[node] if node in new else stored(node))
        head = sign_head(leaf + 1, root, time=now, signer=self._signer)
        connection.execute(insert(HeadRow), {"size": head.size, "body": canonical_json(head).decode()})
        return head


# Published tree heads: a file that the log's writer can only append to reveals truncation, rollback and forks.


def publish_head(path: Path, head: TreeHead) -> None:
    """Append a head to the file, one per line. A single write, so several processes may publish to one file."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        os.write(descriptor, canonical_json(head) + b"\n")
    finally:
        os.close(descriptor)


def show_to_witness(command: str, head: TreeHead) -> None:
    """Run a command with the head as JSON on its standard input, to keep it where the log's writers can't change it.

    A failure is only logged: every later head also covers the leaves before it.
    """
    try:
        subprocess.run(  # noqa: S603 - the operator's own command
            shlex.split(command),
            input=canonical_json(head) + b"\n",
            capture_output=True,
            timeout=WITNESS_TIMEOUT,
            check=True,
        )
    except (OSError, ValueError, subprocess.SubprocessError) as error:
        _log.warning("the witness of the audit log failed for the head of size %s: %s", head.size, error)


def read_heads(path: Path) -> tuple[TreeHead, ...]:
    """The heads in a file.

    Raises:
        AuditError: The file can't be read, or a line is not a signed head; the message names the line.
    """
    try:
        lines = path.read_bytes().splitlines()
    except OSError as error:
        raise AuditError(f"{path}: {error.strerror}") from error
    heads: list[TreeHead] = []
    for number, line in enumerate(lines, start=1):
        try:
            heads.append(TreeHead.model_validate_json(line))
        except ValidationError as error:
            raise AuditError(f"{path}, line {number}: not a signed head: {error.errors()[0]['msg']}") from error
    return tuple(heads)
