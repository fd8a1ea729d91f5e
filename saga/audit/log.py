"""Appends to the log: each append adds one receipt as a leaf and one signed head. Idempotent by saga and content."""

import threading
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from sqlalchemy import Connection, bindparam, func, insert, select

from countermand.saga.audit.chain import (
    Receipt,
    RecordSeal,
    TreeHead,
    canonical_json,
    content_hash,
    sha256,
    sign_head,
    sign_receipt,
    to_record,
)
from countermand.saga.audit.database import EntryRow, HeadRow, LogTables, NodeRow, ReceiptRow, open_database, writing
from countermand.saga.audit.entries import Entry, SagaEntries
from countermand.saga.audit.heads import publish_head, show_to_witness
from countermand.saga.audit.keys import KEYRING_FILE, Keyring, Signer, load_signer, trusted_keys
from countermand.saga.audit.merkle import completed_by, leaf_hash, nodes_of, range_hash
from countermand.saga.audit.reader import fetch_nodes
from countermand.saga.audit.salts import Salts

LOG_FILE = "audit.db"
SALTS_FILE = "audit-salts.db"
HEADS_FILE = "audit-heads.jsonl"


RECORD_RETENTION = timedelta(days=180)

# Appends run one at a time, and building a statement takes as long as running it.
_RECEIPTS = select(ReceiptRow.content, ReceiptRow.body).filter_by(saga=bindparam("saga")).order_by(ReceiptRow.n)
_SIZE = select(func.max(HeadRow.size))

RecordWriter = Callable[[Connection, int], RecordSeal]
"""Writes a saga's record in the transaction of the receipt at that leaf, and returns what the receipt is to sign."""


class AuditLog:
    """Writes to a log. Several processes may write to the same log; their appends run one at a time.

    Args:
        where: Path (SQLite) or SQLAlchemy URL. Created if it does not exist.
        salts: The sagas' salts.
        signer: Signs receipts and heads.
        keyring: File with the earlier keys, whose receipts sign older records.
        heads: File to publish each head to, ideally on storage that this process can only append to.
        witness: A command that receives each head on its standard input.
        record_retention: How long the records of closed sagas are kept in its database; the log itself is forever.

    Example::

        CountermandPlugin(tools, audit=AuditLog.in_folder(Settings().state_folder))
    """

    def __init__(
        self,
        where: str | Path,
        *,
        salts: Salts,
        signer: Signer,
        keyring: Path | None = None,
        heads: Path | None = None,
        witness: str = "",
        record_retention: timedelta = RECORD_RETENTION,
    ) -> None:
        self.engine = open_database(where, LogTables, create=True)
        self.record_retention = record_retention
        self._salts = salts
        self._signer = signer
        self._keyring = keyring
        self._heads = heads
        self._witness = witness
        # SQLite's own way to wait for another writer is to sleep and try again, for seconds if there are many.
        self._turn = threading.Lock()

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
        kept = Salts(salts or folder / SALTS_FILE)
        return cls(
            database or folder / LOG_FILE,
            salts=kept,
            signer=signer,
            keyring=folder / KEYRING_FILE,
            heads=folder / HEADS_FILE,
            witness=witness,
            record_retention=record_retention,
        )

    def append(self, saga_id: str, entries: Sequence[Entry], record: RecordWriter | None = None) -> Receipt:
        """Append a saga's entries and return their receipt. Blocks for a few milliseconds.

        Appending the same entries again returns the existing receipt. Other entries of the same saga get another
        receipt, an amendment that refers to the previous one.

        Raises:
            pydantic.ValidationError: There are no entries, or they are not numbered from 1.
            AuditError: A part of the log is missing.
        """
        batch = SagaEntries(saga_id=saga_id, entries=tuple(entries))
        with self._turn:
            receipt, head = self._write(batch, record)
        if head is not None:
            self._publish(head)
        return receipt

    def trusted_keys(self) -> Keyring:
        """The keys whose receipts this process trusts. Reads a file."""
        return trusted_keys(self._keyring, self._signer)

    def close(self) -> None:
        """Close the connections."""
        self.engine.dispose()
        self._salts.close()

    def _write(self, batch: SagaEntries, record: RecordWriter | None) -> tuple[Receipt, TreeHead | None]:
        """Write a saga's entries, unless the log has them; returns their receipt, and the new head."""
        saga_id = batch.saga_id
        salt = self._salts.get_or_create(saga_id)
        records = [to_record(entry, salt) for entry in batch.entries]
        digests = [sha256(body) for body in records]
        content = content_hash(digests)
        with writing(self.engine) as connection:
            receipts = connection.execute(_RECEIPTS, {"saga": saga_id}).all()
            for earlier in receipts:
                if earlier.content == content:
                    return Receipt.model_validate_json(earlier.body), None
            now = datetime.now(UTC)
            previous = sha256(receipts[-1].body.encode()) if receipts else None
            leaf, n = connection.scalar(_SIZE) or 0, len(receipts) + 1
            seal = record(connection, leaf) if record else None
            receipt = sign_receipt(saga_id, n, previous, digests, time=now, signer=self._signer, record=seal)
            body = canonical_json(receipt)
            row = {"leaf": leaf, "saga": saga_id, "n": receipt.n, "content": content, "body": body.decode()}
            connection.execute(insert(ReceiptRow), row)
            connection.execute(
                insert(EntryRow),
                [{"leaf": leaf, "seq": seq, "body": text.decode()} for seq, text in enumerate(records, start=1)],
            )
            return receipt, self._add_leaf(connection, leaf, leaf_hash(body), now)

    def _publish(self, head: TreeHead) -> None:
        if self._heads is not None:
            publish_head(self._heads, head)
        if self._witness:
            show_to_witness(self._witness, head)

    def _add_leaf(self, connection: Connection, leaf: int, hashed: bytes, now: datetime) -> TreeHead:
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
