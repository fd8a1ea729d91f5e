"""Appends to the audit log. ``chain.py`` explains its receipts, leaves and heads.

An append adds a saga's entries, their receipt, the tree's new nodes and a signed head. The head is then published
outside the database, where a later change of the database can't reach it.

All processes append under one lock, which a transaction holds for some fifteen round trips to the database. So a
process uses group commit: the appends that arrive during one of its transactions are all written by the next, with
the same number of round trips.

Appends run as Temporal activities, which are retried. So if the log already has these entries for this saga, an append
returns their receipt and writes nothing.
"""

import fcntl
import os
import secrets
import shlex
import subprocess
from collections import defaultdict, deque
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple, Protocol, Self

from pydantic import ValidationError
from sqlalchemy import Connection, bindparam, delete, func, select
from sqlalchemy.exc import OperationalError

from countermand.saga.audit.chain import (
    AuditReceipt,
    Node,
    SagaRecordDigest,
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
    MerkleNodeRow,
    ReceiptRow,
    SaltRow,
    TreeHeadRow,
    fetch_nodes,
    insert_into,
)
from countermand.saga.audit.entries import AuditEntry, SagaAuditEntries
from countermand.saga.audit.keys import KEYRING_FILE, AuditSigner, Keyring, load_signer, trusted_keys
from countermand.saga.audit.watermarks import NO_WATERMARKS, RESTORES, LogId, WatermarkStore
from countermand.saga.model.errors import AuditError, DiskFull
from countermand.saga.model.masked_logs import masking_logger
from countermand.saga.storage.database import open_database, truncate_journal, writing
from countermand.saga.storage.disks import full_disk_at, writing_to

_SALT_BYTES = 32
_SALTS = select(SaltRow.saga, SaltRow.salt).where(SaltRow.saga.in_(bindparam("sagas", expanding=True)))

LOG_FILE = "audit.db"
SALTS_FILE = "audit-salts.db"
HEADS_FILE = "audit-heads.jsonl"


RECORD_RETENTION = timedelta(days=180)

_LARGEST_GROUP = 100
"""The most appends in one transaction, for which all other processes wait."""

# These are built once, because building a statement takes as long as running it.
_RECEIPTS = (
    select(ReceiptRow.saga, ReceiptRow.content, ReceiptRow.body)
    .where(ReceiptRow.saga.in_(bindparam("sagas", expanding=True)))
    .order_by(ReceiptRow.n)
)
_SIZE = select(func.max(TreeHeadRow.size))

WITNESS_TIMEOUT = 10
"""How long the witness command may run, in seconds."""

_log = masking_logger(__name__)


# The sagas' salts, stored apart from the log. Deleting a salt makes its saga's digests unprovable for good.


class SaltStore:
    """One random salt per saga, in a database given by path (SQLite) or SQLAlchemy URL.

    If a saga is amended after its salt was deleted, it gets a new salt; its earlier digests stay unprovable.
    """

    def __init__(self, where: str | Path, *, create: bool = True) -> None:
        self._engine = open_database(where, SALT_SCHEMA, create=create)

    def get_or_create(self, saga_ids: Collection[str]) -> dict[str, bytes]:
        """The salt of each saga; concurrent callers get the same ones."""
        with writing(self._engine) as connection:
            known = {row.saga: row.salt for row in connection.execute(_SALTS, {"sagas": [*saga_ids]})}
            new = {saga_id: secrets.token_bytes(_SALT_BYTES) for saga_id in saga_ids if saga_id not in known}
            if new:
                connection.execute(
                    insert_into(SaltRow), [{"saga": saga_id, "salt": salt} for saga_id, salt in new.items()]
                )
        return known | new

    def forget(self, saga_id: str) -> bool:
        """Delete the saga's salt. Returns whether it had one."""
        with writing(self._engine) as connection:
            deleted_rows = connection.execute(delete(SaltRow).where(SaltRow.saga == saga_id)).rowcount
        truncate_journal(self._engine)
        return deleted_rows > 0

    def close(self) -> None:
        """Close the connections."""
        self._engine.dispose()


class WritableRecord(Protocol):
    """A saga's record, which is written in the transaction of its receipt."""

    @classmethod
    def write_all(cls, records: Mapping[int, Self], connection: Connection) -> dict[int, SagaRecordDigest]:
        """Write the records of different sagas, given by their receipts' leaves. Returns the digests to sign."""
        ...


@dataclass(frozen=True)
class _PendingAppend:
    """An append that waits for its transaction."""

    entries: SagaAuditEntries
    record: WritableRecord | None
    receipt: Future[AuditReceipt] = field(default_factory=Future[AuditReceipt])

    @property
    def saga_id(self) -> str:
        return self.entries.saga_id


class _SaltedEntries(NamedTuple):
    """The entries of an append as the log stores them, with their digests."""

    append: _PendingAppend
    bodies: list[bytes]
    digests: list[str]


class _GroupCommitResult(NamedTuple):
    """The receipts of a group by their sagas. ``published`` is None if the log had all the entries already."""

    receipts: dict[str, AuditReceipt]
    published: tuple[TreeHead, LogId] | None = None


class AuditLog:
    """Writes to a log. Several processes may write to the same log; their transactions run one at a time.

    Args:
        where: Path (SQLite) or SQLAlchemy URL. Created if it does not exist.
        salts: The sagas' salts.
        signer: Signs receipts and heads.
        keyring: File with the earlier keys, whose receipts sign older records.
        heads: File that gets each transaction's last head, ideally on storage that this process can only append to.
        watermarks: Where this machine keeps the newest head, by which it notices a log that has gone back in time.
        witness: A command that receives each such head on its standard input.
        record_retention: How long the records of closed sagas are kept in its database; the log itself is forever.
    """

    def __init__(
        self,
        where: str | Path,
        *,
        salts: SaltStore,
        signer: AuditSigner,
        keyring: Path | None = None,
        heads: Path | None = None,
        watermarks: WatermarkStore = NO_WATERMARKS,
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
        self._waiting: deque[_PendingAppend] = deque()
        self._unpublished: tuple[TreeHead, LogId] | None = None
        self._writer = ThreadPoolExecutor(1, "countermand-audit")
        # For what precedes an append. In an outage, these threads block, and the event loop's own must not.
        self.readers = ThreadPoolExecutor(2, "countermand-audit-read")

    @classmethod
    def in_folder(
        cls,
        folder: Path,
        *,
        database: str = "",
        salts: str = "",
        witness: str = "",
        record_retention: timedelta = RECORD_RETENTION,
    ) -> AuditLog:
        """The log of a state folder, in which the signing key must exist.

        Args:
            folder: The folder.
            database: Path or SQLAlchemy URL of the log, if it is not in the folder.
            salts: The same for the salts.
            witness: See above.
            record_retention: See above.
        """
        signer = load_signer(folder)
        salt_store = SaltStore(salts or folder / SALTS_FILE)
        return cls(
            database or folder / LOG_FILE,
            salts=salt_store,
            signer=signer,
            keyring=folder / KEYRING_FILE,
            heads=folder / HEADS_FILE,
            watermarks=WatermarkStore(folder),
            witness=witness,
            record_retention=record_retention,
        )

    def append(self, saga_id: str, entries: Sequence[AuditEntry], record: WritableRecord | None = None) -> AuditReceipt:
        """Append a saga's entries and return their receipt. Blocks for a few milliseconds.

        Appending the same entries again returns the existing receipt. Other entries of the same saga get another
        receipt, an amendment that refers to the previous one. ``record`` is written in the same transaction.

        Raises:
            pydantic.ValidationError: There are no entries, or they are not numbered from 1.
            AuditLogRewound: The log has gone back in time. An append would fork it, unless it declares the restore.
            AuditError: The database is unavailable, or a part of the log is missing.
        """
        return self.submit(saga_id, entries, record).result()

    def submit(
        self, saga_id: str, entries: Sequence[AuditEntry], record: WritableRecord | None = None
    ) -> Future[AuditReceipt]:
        """Begin an ``append`` without waiting for it. The future has its receipt once that is durable, or its error."""
        append = _PendingAppend(SagaAuditEntries(saga_id=saga_id, entries=tuple(entries)), record)
        self._waiting.append(append)
        # Each task takes at least one waiting append, so none is left over. Most find that an earlier task took theirs.
        self._writer.submit(self._commit_next_group)
        return append.receipt

    def trusted_keys(self) -> Keyring:
        """The keys whose receipts this process trusts. Reads a file."""
        return trusted_keys(self._keyring, self._signer)

    def close(self) -> None:
        """Finish the appends that have begun, and close the connections."""
        self.readers.shutdown()
        self._writer.shutdown()
        self.engine.dispose()
        self._salts.close()

    def _commit_next_group(self) -> None:
        """Take the oldest waiting appends, at most one of each saga, and write them."""
        group: dict[str, _PendingAppend] = {}
        while self._waiting and len(group) < _LARGEST_GROUP and self._waiting[0].saga_id not in group:
            append = self._waiting.popleft()
            if append.receipt.set_running_or_notify_cancel():
                group[append.saga_id] = append
        if group:
            self._commit([*group.values()])

    def _commit(self, group: Sequence[_PendingAppend]) -> None:
        """Write a group, and give each of its callers a receipt or an error."""
        try:
            written = self._write(group)
            # If a head can't be published, its appends fail. Their retries find their receipts, and add no head.
            self._unpublished = written.published or self._unpublished
            if self._unpublished is not None:
                self._publish(*self._unpublished)
                self._unpublished = None
        except Exception as error:  # noqa: BLE001 - the callers get it
            # One append may be at fault. An outage of the database, however, would only be waited for again.
            is_outage = isinstance(error, DiskFull) or isinstance(error.__cause__, OperationalError)
            for append in group:
                if len(group) == 1 or is_outage:
                    append.receipt.set_exception(error)
                else:
                    self._commit([append])
        else:
            for append in group:
                append.receipt.set_result(written.receipts[append.saga_id])

    def _write(self, group: Sequence[_PendingAppend]) -> _GroupCommitResult:
        """Write the entries of a group in one transaction, except those that the log has."""
        saga_ids = [append.saga_id for append in group]
        salts = self._salts.get_or_create(saga_ids)
        salted = [_salted(append, salts[append.saga_id]) for append in group]

        with writing(self.engine) as connection:
            # A log that has lost receipts accepts only the entry that declares its restore.
            log_id = self.watermarks.check(connection) if saga_ids != [RESTORES] else None

            # By saga, the body of each earlier receipt by its content hash, the oldest first.
            earlier = defaultdict[str, dict[str, str]](dict)
            for saga_id, content, body in connection.execute(_RECEIPTS, {"sagas": saga_ids}):
                earlier[saga_id][content] = body

            receipts: dict[str, AuditReceipt] = {}
            new: list[_SaltedEntries] = []
            for each in salted:
                if body := earlier[each.append.saga_id].get(content_hash(each.digests)):
                    receipts[each.append.saga_id] = AuditReceipt.model_validate_json(body)
                else:
                    new.append(each)
            if not new:
                return _GroupCommitResult(receipts)

            added, head = self._add_receipts(connection, new, earlier)
            # A log is identified by its first leaf, which this very group may have added.
            if log_id is None or not log_id.first_leaf:
                log_id = self.watermarks.identify(connection)
            return _GroupCommitResult(receipts | added, (head, log_id))

    def _add_receipts(
        self, connection: Connection, new: Sequence[_SaltedEntries], earlier: Mapping[str, Mapping[str, str]]
    ) -> tuple[dict[str, AuditReceipt], TreeHead]:
        """Store entries with their records and receipts as the next leaves. Returns the receipts and the last head."""
        now = datetime.now(UTC)
        first_leaf = connection.scalar(_SIZE) or 0
        by_leaf = dict(enumerate(new, start=first_leaf))
        # The records are written first, because the receipts sign their digests.
        records = {leaf: each.append.record for leaf, each in by_leaf.items() if each.append.record is not None}
        record_digests = next(iter(records.values())).write_all(records, connection) if records else {}

        receipts: dict[str, AuditReceipt] = {}
        receipt_rows: list[dict[str, object]] = []
        entry_rows: list[Mapping[str, object]] = []
        hashes: list[bytes] = []
        for leaf, (append, bodies, digests) in by_leaf.items():
            saga_id = append.saga_id
            earlier_bodies = [*earlier[saga_id].values()]
            n = len(earlier_bodies) + 1
            previous = sha256(earlier_bodies[-1].encode()) if earlier_bodies else None
            receipt = sign_receipt(
                saga_id, n, previous, digests, time=now, signer=self._signer, record=record_digests.get(leaf)
            )
            receipts[saga_id] = receipt

            signed = canonical_json(receipt)
            hashes.append(leaf_hash(signed))
            content = content_hash(digests)
            receipt_rows.append({"leaf": leaf, "saga": saga_id, "n": n, "content": content, "body": signed.decode()})
            entry_rows += [
                {"leaf": leaf, "seq": seq, "body": body.decode()} for seq, body in enumerate(bodies, start=1)
            ]

        connection.execute(insert_into(ReceiptRow), receipt_rows)
        connection.execute(insert_into(EntryRow), entry_rows)
        return receipts, self._add_leaves(connection, first_leaf, hashes, now)

    def _add_leaves(self, connection: Connection, first_leaf: int, hashes: Sequence[bytes], now: datetime) -> TreeHead:
        """Add leaves to the stored tree, and sign and store a head for each. Returns the last head."""
        # The subtrees that make up the old tree are all that the new nodes and the new roots are computed from.
        stored = fetch_nodes(connection, nodes_of((0, first_leaf)))
        new: dict[Node, bytes] = {}

        def lookup(node: Node) -> bytes:
            return new[node] if node in new else stored(node)

        heads: list[TreeHead] = []
        for leaf, hashed in enumerate(hashes, start=first_leaf):
            new.update(completed_by(leaf, hashed, lookup))
            heads.append(sign_head(leaf + 1, range_hash((0, leaf + 1), lookup), time=now, signer=self._signer))

        nodes = [{"level": level, "index": index, "hash": value} for (level, index), value in new.items()]
        connection.execute(insert_into(MerkleNodeRow), nodes)
        connection.execute(
            insert_into(TreeHeadRow), [{"size": head.size, "body": canonical_json(head).decode()} for head in heads]
        )
        return heads[-1]

    def _publish(self, head: TreeHead, log_id: LogId) -> None:
        """Keep a group's last head outside the database. It covers all of the group's leaves."""
        self.watermarks.advance(log_id, head)
        if self._heads is not None:
            publish_head(self._heads, head)
        if self._witness:
            show_to_witness(self._witness, head)


def _salted(append: _PendingAppend, salt: bytes) -> _SaltedEntries:
    bodies = [serialize_entry(entry, salt) for entry in append.entries.entries]
    return _SaltedEntries(append, bodies, [sha256(body) for body in bodies])


# Published tree heads: a file that the log's writer can only append to reveals truncation, rollback and forks.


def publish_head(path: Path, head: TreeHead) -> None:
    """Append a head to the file, one per line. A single write, so several processes may publish to one file.

    Raises:
        DiskFull: There is no room for the whole line.
    """
    line = canonical_json(head) + b"\n"
    with writing_to(path.parent):
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        try:
            # The lock keeps other processes from appending behind a part of a line.
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            written = os.write(descriptor, line)
            if written < len(line):
                # A part of a line would look like tampering.
                os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
                raise full_disk_at(path.parent)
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
        _log.warning(
            "the audit log's head of size %s was not published (%s): fix the command in COUNTERMAND_AUDIT_WITNESS",
            head.size,
            error,
        )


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
