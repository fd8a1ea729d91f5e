"""The log's tables, and how they are read as stored, without verifying anything.

``chain.py`` explains receipts, leaves, nodes and heads.
"""

from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from datetime import date
from functools import cache
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import (
    BigInteger,
    Connection,
    Index,
    Insert,
    Integer,
    LargeBinary,
    Select,
    String,
    Text,
    UniqueConstraint,
    and_,
    bindparam,
    false,
    func,
    insert,
    or_,
    select,
)
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from countermand.saga.audit.chain import Lookup, Node, TreeHead, inclusion_ranges, nodes_of, range_hash
from countermand.saga.model.errors import AuditError
from countermand.saga.storage.database import open_database, reading
from countermand.saga.storage.schema import VersionedSchema

# SQLite numbers rows by itself only if their primary key has exactly the type INTEGER.
_SERIAL = BigInteger().with_variant(Integer, "sqlite")

_LEAVES_AT_ONCE = 1000

HOUR = 3_600_000_000
"""In microseconds, the unit of the records' times."""


class LogTables(DeclarativeBase):
    """The tables of the log, and of the record of closed sagas."""


class ReceiptRow(LogTables):
    """A leaf. ``body`` is the receipt's canonical JSON; ``content`` is the hash of its digests, for idempotency."""

    __tablename__ = "audit_receipts"
    __table_args__ = (UniqueConstraint("saga", "n"), UniqueConstraint("saga", "content"))
    leaf: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    saga: Mapped[str] = mapped_column(String(256))
    n: Mapped[int]
    content: Mapped[str] = mapped_column(String(64))
    body: Mapped[str] = mapped_column(Text)


class EntryRow(LogTables):
    """One entry of a receipt. ``body`` is its canonical JSON."""

    __tablename__ = "audit_entries"
    __table_args__ = ({"sqlite_with_rowid": False},)
    leaf: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    body: Mapped[str] = mapped_column(Text)


class MerkleNodeRow(LogTables):
    """The root of a complete subtree of the Merkle tree (see ``chain.py``)."""

    __tablename__ = "audit_nodes"
    __table_args__ = ({"sqlite_with_rowid": False},)
    level: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    index: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    hash: Mapped[bytes] = mapped_column(LargeBinary)


class TreeHeadRow(LogTables):
    """The signed tree head at one size."""

    __tablename__ = "audit_heads"
    size: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    body: Mapped[str] = mapped_column(Text)


# The record of closed sagas. Times are microseconds since 1970. Only what the audit log shows too is in plain text: ids
# of sagas and users, states, times and tools' names. So are the amounts of money, which SQL has to add up.


class RecordRow(LogTables):
    """One execution of a saga, in its latest state. Only release 0.7 fills ``failed_tool``."""

    __tablename__ = "saga_records"
    __table_args__ = (
        UniqueConstraint("saga", "execution"),
        Index("saga_records_by_time", "tenant", "started"),
        Index("saga_records_by_user", "tenant", "account", "started"),
        Index("saga_records_by_state", "tenant", "state", "started"),
        Index("saga_records_by_user_and_state", "tenant", "account", "state", "started"),
        Index("saga_records_by_age", "decided"),
    )

    id: Mapped[int] = mapped_column(_SERIAL, primary_key=True)
    # Collation "C" makes the database sort saga ids as Python does, which paging relies on.
    saga: Mapped[str] = mapped_column(String(256).with_variant(String(256, collation="C"), "postgresql"))
    execution: Mapped[str] = mapped_column(String(64))
    tenant: Mapped[str] = mapped_column(String(64))
    account: Mapped[str | None] = mapped_column(String(64))
    state: Mapped[str] = mapped_column(String(32))
    failed_tool: Mapped[str] = mapped_column(String(256))
    started: Mapped[int] = mapped_column(BigInteger)
    decided: Mapped[int] = mapped_column(BigInteger)


class RecordVersionRow(LogTables):
    """A saga's state as one workflow closed it: a ``SagaListItem`` and a ``ClosedSaga``, each in an envelope.

    The receipt at ``leaf`` signs its digest. Erasing the row erases ``nonce``, so that the digest reveals nothing.
    ``indexed`` is a ``RecordIndexRows`` in JSON, so the receipt also signs this version's rows in other tables.
    """

    __tablename__ = "saga_closings"

    leaf: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    record: Mapped[int] = mapped_column(BigInteger, index=True)
    decided: Mapped[int] = mapped_column(BigInteger)
    state: Mapped[str] = mapped_column(String(32))
    nonce: Mapped[bytes] = mapped_column(LargeBinary)
    indexed: Mapped[str] = mapped_column(Text)
    line: Mapped[bytes] = mapped_column(LargeBinary)
    body: Mapped[bytes] = mapped_column(LargeBinary)


class SearchTermRow(LogTables):
    """One entry of the search index: a record, and the digest of one of its tools or ids."""

    __tablename__ = "saga_terms"
    __table_args__ = (Index("saga_terms_by_time", "term", "tenant", "started"), {"sqlite_with_rowid": False})

    record: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    term: Mapped[str] = mapped_column(String(32), primary_key=True)
    tenant: Mapped[str] = mapped_column(String(64))
    started: Mapped[int] = mapped_column(BigInteger)


class WordRow(LogTables):
    """One entry of the index of words: a record, and the keyed digest of a word in it. No receipt signs it."""

    __tablename__ = "saga_words"
    __table_args__ = (Index("saga_words_by_time", "word", "started"), {"sqlite_with_rowid": False})

    record: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    word: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    started: Mapped[int] = mapped_column(BigInteger)


class WordIndexRow(LogTables):
    """The one row of that index: it has the leaves before ``next_version``. Its digests' ``key`` is in an envelope."""

    __tablename__ = "word_index"

    # The progress of a worker of 0.7, which may still be running. It indexes less of each version, so it doesn't count.
    next_leaf: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    next_version: Mapped[int] = mapped_column(BigInteger, server_default="0")
    key: Mapped[bytes] = mapped_column(LargeBinary)


class FactsRow(LogTables):
    """A record's ``SagaFacts`` in an envelope, as of its version at ``leaf``. No receipt signs what is derived."""

    __tablename__ = "saga_facts"

    record: Mapped[int] = mapped_column(_SERIAL, primary_key=True, autoincrement=False)
    leaf: Mapped[int] = mapped_column(BigInteger)
    ending: Mapped[str] = mapped_column(String(32))
    lacks_tool: Mapped[str | None] = mapped_column(String(256), index=True)
    facts: Mapped[bytes] = mapped_column(LargeBinary)


class AmountRow(LogTables):
    """An amount in a record's facts, in minor units. One that is not known has the ``kind`` "unknown"."""

    __tablename__ = "saga_amounts"
    __table_args__ = ({"sqlite_with_rowid": False},)

    record: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    kind: Mapped[str] = mapped_column(String(16), primary_key=True)
    currency: Mapped[str] = mapped_column(String(3), primary_key=True)
    amount: Mapped[int] = mapped_column(BigInteger)


class FailureRow(LogTables):
    """A failure in a record's facts: the keyed digest of its tool and cause. ``part`` is the call or the undo."""

    __tablename__ = "saga_failures"
    __table_args__ = ({"sqlite_with_rowid": False},)

    record: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    failure: Mapped[str] = mapped_column(String(12), primary_key=True)
    part: Mapped[str] = mapped_column(String(4))


class OncePerClaimRow(LogTables):
    """The step that last claimed a business action (``once_per``). The row expires with its saga's record.

    ``step`` is the step's number, in an envelope that opens only for this action, saga and execution.
    """

    __tablename__ = "saga_claims"

    action: Mapped[str] = mapped_column(String(128), primary_key=True)
    saga: Mapped[str] = mapped_column(String(256), index=True)
    execution: Mapped[str] = mapped_column(String(64))
    claimed: Mapped[int] = mapped_column(BigInteger)
    step: Mapped[bytes] = mapped_column(LargeBinary)


class SagaCountRow(LogTables):
    """Nothing reads this table. Workers of release 0.7 write to it, and may still be running during an upgrade."""

    __tablename__ = "saga_counts"
    __table_args__ = ({"sqlite_with_rowid": False},)

    tenant: Mapped[str] = mapped_column(String(64), primary_key=True)
    hour: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    state: Mapped[str] = mapped_column(String(32), primary_key=True)
    failed_tool: Mapped[str] = mapped_column(String(256), primary_key=True)
    sagas: Mapped[int]


class LockRow(LogTables):
    """A step's position in the queue of a lock (``saga/locks/table.py``). ``lock`` and ``account`` are digests.

    ``first_since`` is 0 while another saga is ahead, and ``waits_until`` is null once the request is granted.
    ``LockRequest`` explains the other columns.
    """

    __tablename__ = "saga_locks"
    __table_args__ = (Index("saga_locks_by_position", "lock", "position"),)

    request: Mapped[str] = mapped_column(Text, primary_key=True)
    step: Mapped[str] = mapped_column(Text, primary_key=True, index=True)
    lock: Mapped[str] = mapped_column(String(128), primary_key=True)
    position: Mapped[int] = mapped_column(BigInteger)
    owner: Mapped[str] = mapped_column(Text, index=True)
    workflow: Mapped[str] = mapped_column(Text)
    account: Mapped[str] = mapped_column(String(128))
    requested: Mapped[int] = mapped_column(BigInteger)
    first_since: Mapped[int] = mapped_column(BigInteger)
    waits_until: Mapped[int | None] = mapped_column(BigInteger)
    hidden_for: Mapped[int] = mapped_column(BigInteger)


class HiddenEffectRow(LogTables):
    """The time until which the former holder of a lock may have an effect that nobody sees yet."""

    __tablename__ = "saga_hidden_effects"

    id: Mapped[int] = mapped_column(_SERIAL, primary_key=True)
    lock: Mapped[str] = mapped_column(String(128), index=True)
    until: Mapped[int] = mapped_column(BigInteger, index=True)


class DailyTotalRow(LogTables):
    """What a tenant has spent on a day, in an envelope. ``scope`` is the digest of its namespace and its name."""

    __tablename__ = "daily_totals"

    day: Mapped[date] = mapped_column(primary_key=True)
    scope: Mapped[str] = mapped_column(String(128), primary_key=True)
    total: Mapped[bytes] = mapped_column(LargeBinary)


class ReservationRow(LogTables):
    """Whether a purchase is part of its day's total. ``key`` is a digest, so the row names no user and no amount."""

    __tablename__ = "daily_reservations"

    day: Mapped[date] = mapped_column(primary_key=True)
    key: Mapped[str] = mapped_column(String(128), primary_key=True)
    counted: Mapped[bool]


class NamespaceRow(LogTables):
    """A Temporal namespace that keeps its shared rows here. Each declared restore gives it a new, random epoch.

    ``lost_until`` is set once a machine has noticed that the database lacks its write of that time, in microseconds.
    """

    __tablename__ = "countermand_namespaces"

    name: Mapped[str] = mapped_column(Text, primary_key=True)
    epoch: Mapped[str] = mapped_column(String(32))
    lost_until: Mapped[int | None] = mapped_column(BigInteger)


class WriterRow(LogTables):
    """How often a machine has changed the shared rows of a namespace."""

    __tablename__ = "countermand_writers"

    id: Mapped[str] = mapped_column(String(32), primary_key=True)
    writes: Mapped[int] = mapped_column(BigInteger)


class KnownServerRow(LogTables):
    """The digest of settings with which a process has reached Temporal."""

    __tablename__ = "countermand_servers"

    digest: Mapped[str] = mapped_column(String(64), primary_key=True)


class JobRow(LogTables):
    """A job, such as a batch: see ``saga/records/jobs.py``. It has no ``name`` until all its items are stored."""

    __tablename__ = "jobs"
    __table_args__ = (UniqueConstraint("namespace", "name"),)

    id: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    namespace: Mapped[str] = mapped_column(String(256))
    name: Mapped[str | None] = mapped_column(String(256))
    tenant: Mapped[str] = mapped_column(String(64))
    account: Mapped[str | None] = mapped_column(String(64))
    version: Mapped[int]
    updated: Mapped[int] = mapped_column(BigInteger, index=True)
    is_cancelled: Mapped[bool]
    body: Mapped[bytes] = mapped_column(LargeBinary)


class JobItemRow(LogTables):
    """An item of a job. ``saga`` is that of its last attempt, and ``account`` is empty unless it names a user.

    It ``may_be_outdated`` while that saga runs, and once the saga's record differs from ``saga_state``.
    """

    __tablename__ = "job_items"
    __table_args__ = (
        Index("job_items_by_state", "job", "state", "position", "account"),
        Index("job_items_by_version", "job", "version"),
        Index("job_items_outdated", "job", "may_be_outdated"),
    )

    job: Mapped[int] = mapped_column(BigInteger, primary_key=True, autoincrement=False)
    position: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    version: Mapped[int]
    state: Mapped[str] = mapped_column(String(32))
    account: Mapped[str] = mapped_column(String(64))
    request: Mapped[str] = mapped_column(String(64), index=True)
    saga: Mapped[str | None] = mapped_column(String(256), index=True)
    saga_state: Mapped[str | None] = mapped_column(String(32))
    may_be_outdated: Mapped[bool]
    body: Mapped[bytes] = mapped_column(LargeBinary)


class RevocationRow(LogTables):
    """A revocation's job that was confirmed. Temporal has its report."""

    __tablename__ = "revocations"

    id: Mapped[str] = mapped_column(String(64), primary_key=True)
    tenant: Mapped[str] = mapped_column(String(64))
    confirmed: Mapped[int] = mapped_column(BigInteger, index=True)


class KeyRotationRow(LogTables):
    """The time since which all processes encrypt with a payload key, in an envelope. ``admin rekey`` writes it."""

    __tablename__ = "payload_key_rotations"

    key_id: Mapped[str] = mapped_column(String(16), primary_key=True)
    since: Mapped[bytes] = mapped_column(LargeBinary)


class SignInRow(LogTables):
    """A browser's session on the page, by the SHA-256 of its random id. ``expires`` is in seconds since 1970."""

    __tablename__ = "web_sign_ins"

    digest: Mapped[str] = mapped_column(String(64), primary_key=True)
    expires: Mapped[int] = mapped_column(BigInteger, index=True)


class SaltTables(DeclarativeBase):
    """The salts, in a separate database: a deleted salt is gone, however many copies of the log exist."""


class SaltRow(SaltTables):
    """A saga's salt."""

    __tablename__ = "audit_salts"
    saga: Mapped[str] = mapped_column(String(256), primary_key=True)
    salt: Mapped[bytes] = mapped_column(LargeBinary)


LOG_SCHEMA = VersionedSchema("log", LogTables.metadata, version=8)
SALT_SCHEMA = VersionedSchema("salts", SaltTables.metadata, version=5)

SEALED_RECORDS = (
    RecordVersionRow.line,
    RecordVersionRow.body,
    FactsRow.facts,
    WordIndexRow.key,
    OncePerClaimRow.step,
    DailyTotalRow.total,
    JobRow.body,
    JobItemRow.body,
)
"""The columns of the records whose values are envelopes."""


# Reads the log as stored, without verifying anything.


class StoredReceipt(NamedTuple):
    """A receipt's row: the receipt's canonical JSON in ``body``, and the columns that should match it."""

    saga: str
    n: int
    content: str
    body: str


class StoredEntry(NamedTuple):
    """An entry's row: its number within its receipt, and its canonical JSON."""

    seq: int
    body: str


class StoredLeaf(NamedTuple):
    """A leaf as stored: its receipt (None if that row is missing), and the rows of its entries."""

    number: int
    receipt: StoredReceipt | None
    entry_rows: tuple[StoredEntry, ...]

    def require_receipt(self) -> StoredReceipt:
        """Return the receipt. Raises ``AuditError`` if it was deleted."""
        if self.receipt is None:
            raise AuditError(
                f"the receipt of leaf {self.number} is missing from the log: run `countermand audit verify`"
            )
        return self.receipt


class LogReader:
    """Reads a log in one transaction, so all results are consistent despite concurrent appends."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def head(self) -> TreeHead | None:
        """The latest signed head; None if the log is empty."""
        body = self.connection.scalar(select(TreeHeadRow.body).order_by(TreeHeadRow.size.desc()).limit(1))
        return None if body is None else TreeHead.model_validate_json(body)

    def heads(self) -> Iterator[tuple[int, str]]:
        """All stored heads as ``(size, body)``, by size."""
        rows = self.connection.execute(select(TreeHeadRow.size, TreeHeadRow.body).order_by(TreeHeadRow.size))
        yield from rows.yield_per(_LEAVES_AT_ONCE)

    def nodes(self) -> Iterator[tuple[int, int, bytes]]:
        """All stored nodes as ``(level, index, hash)``."""
        rows = self.connection.execute(select(MerkleNodeRow.level, MerkleNodeRow.index, MerkleNodeRow.hash))
        yield from rows.yield_per(_LEAVES_AT_ONCE)

    def leaves(self) -> Iterator[StoredLeaf]:
        """All leaves in order, including those whose receipt is missing."""
        # Page by the receipts, and leave the first and the last page unbounded, so that no stray entry is missed.
        after: int | None = None
        while True:
            page = select(ReceiptRow.leaf).order_by(ReceiptRow.leaf).limit(_LEAVES_AT_ONCE)
            if after is not None:
                page = page.where(ReceiptRow.leaf > after)
            numbers = self.connection.scalars(page).all()

            if len(numbers) < _LEAVES_AT_ONCE:
                yield from self._between(after, None)
                return
            yield from self._between(after, numbers[-1])
            after = numbers[-1]

    def max_leaves(self) -> int:
        """An upper bound of the log's size: a row with a higher leaf number was inserted by someone else.

        Each leaf has a receipt and a head, so the sum of both is still a bound after many of them were deleted.
        """
        receipts = self.connection.scalars(select(func.count()).select_from(ReceiptRow)).one()
        heads = self.connection.scalars(select(func.count()).select_from(TreeHeadRow)).one()
        return receipts + heads

    def leaves_of(self, saga_id: str) -> list[StoredLeaf]:
        """The saga's leaves, in the order of its receipts."""
        query = select(ReceiptRow.leaf).where(ReceiptRow.saga == saga_id).order_by(ReceiptRow.n)
        leaves: list[StoredLeaf] = []
        for number in self.connection.scalars(query).all():
            leaves += self._between(number - 1, number)
        return leaves

    def node(self, node: Node) -> bytes | None:
        """A stored node, or None."""
        level, index = node
        return self.connection.scalar(
            select(MerkleNodeRow.hash).where(MerkleNodeRow.level == level, MerkleNodeRow.index == index)
        )

    def inclusion(self, leaf: int, size: int) -> list[bytes]:
        """The inclusion proof of a leaf in the tree of that size, nearest sibling first."""
        ranges = inclusion_ranges(leaf, size)
        lookup = fetch_nodes(self.connection, [node for leaves in ranges for node in nodes_of(leaves)])
        return [range_hash(leaves, lookup) for leaves in ranges]

    def _between(self, after: int | None, last: int | None) -> Iterator[StoredLeaf]:
        """The leaves after ``after`` up to and including ``last``; None means no bound."""
        receipt_query = select(ReceiptRow.leaf, ReceiptRow.saga, ReceiptRow.n, ReceiptRow.content, ReceiptRow.body)
        entry_query = select(EntryRow.leaf, EntryRow.seq, EntryRow.body).order_by(EntryRow.leaf, EntryRow.seq)
        if after is not None:
            receipt_query = receipt_query.where(ReceiptRow.leaf > after)
            entry_query = entry_query.where(EntryRow.leaf > after)
        if last is not None:
            receipt_query = receipt_query.where(ReceiptRow.leaf <= last)
            entry_query = entry_query.where(EntryRow.leaf <= last)

        receipts: dict[int, StoredReceipt] = {}
        for leaf, saga, n, content, body in self.connection.execute(receipt_query):
            receipts[leaf] = StoredReceipt(saga, n, content, body)
        entries: dict[int, list[StoredEntry]] = {}
        for leaf, seq, body in self.connection.execute(entry_query):
            entries.setdefault(leaf, []).append(StoredEntry(seq, body))

        # In a damaged log, a leaf may have entries without a receipt, or the reverse.
        for number in sorted(receipts.keys() | entries.keys()):
            yield StoredLeaf(number, receipts.get(number), tuple(entries.get(number, ())))


@contextmanager
def read_log(where: str | Path) -> Generator[LogReader]:
    """Open a log by path (SQLite) or SQLAlchemy URL.

    Raises:
        AuditError: The log does not exist or can't be read.
    """
    engine = open_database(where, LOG_SCHEMA, create=False)
    try:
        with reading(engine) as connection:
            yield LogReader(connection)
    finally:
        engine.dispose()


@cache
def _nodes_query(count: int) -> Select[int, int, bytes]:
    """Build the query for a number of nodes, with the parameters ``level0``, ``index0``, ``level1`` and so on."""
    # Not `(level, index) IN (...)`: SQLite scans the whole table for it.
    conditions = [
        and_(MerkleNodeRow.level == bindparam(f"level{n}"), MerkleNodeRow.index == bindparam(f"index{n}"))
        for n in range(count)
    ]
    # ``false()`` is for the first append, which asks for no nodes.
    return select(MerkleNodeRow.level, MerkleNodeRow.index, MerkleNodeRow.hash).where(or_(false(), *conditions))


@cache
def insert_into(table: type[DeclarativeBase]) -> Insert:
    """A table's statement for new rows. It is built once, because building it takes as long as running it."""
    return insert(table)


def fetch_nodes(connection: Connection, nodes: Iterable[Node]) -> Lookup:
    """Fetch the nodes in one query, and return a function that looks up their hashes."""
    wanted = list(nodes)
    parameters: dict[str, int] = {}
    for n, (level, index) in enumerate(wanted):
        parameters[f"level{n}"] = level
        parameters[f"index{n}"] = index
    rows = connection.execute(_nodes_query(len(wanted)), parameters)
    hashes = {(level, index): value for level, index, value in rows}

    def lookup(node: Node) -> bytes:
        try:
            return hashes[node]
        except KeyError:
            raise AuditError(f"tree node {node} is missing from the log: run `countermand audit verify`") from None

    return lookup
