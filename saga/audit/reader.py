"""Reads the log as stored, without verifying anything."""

from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import Connection, Select, and_, bindparam, false, func, or_, select

from countermand.saga.audit.chain import TreeHead
from countermand.saga.audit.database import EntryRow, HeadRow, LogTables, NodeRow, ReceiptRow, open_database, reading
from countermand.saga.audit.errors import AuditError
from countermand.saga.audit.merkle import Lookup, Node, inclusion_ranges, nodes_of, range_hash

_LEAVES_AT_ONCE = 1000


class StoredReceipt(NamedTuple):
    """A receipt's row: the receipt's canonical JSON in ``body``, and the columns that should match it."""

    saga: str
    n: int
    content: str
    body: str


class Leaf(NamedTuple):
    """A leaf as stored: its receipt (None if missing), and its records with their sequence numbers."""

    number: int
    receipt: StoredReceipt | None
    records: tuple[tuple[int, str], ...]


class LogReader:
    """Reads a log in one transaction, so all results are consistent despite concurrent appends."""

    def __init__(self, connection: Connection) -> None:
        self.connection = connection

    def head(self) -> TreeHead | None:
        """The latest signed head; None if the log is empty."""
        body = self.connection.scalar(select(HeadRow.body).order_by(HeadRow.size.desc()).limit(1))
        return None if body is None else TreeHead.model_validate_json(body)

    def heads(self) -> Iterator[tuple[int, str]]:
        """All stored heads as ``(size, body)``, by size."""
        rows = self.connection.execute(select(HeadRow.size, HeadRow.body).order_by(HeadRow.size))
        yield from rows.yield_per(_LEAVES_AT_ONCE)

    def nodes(self) -> Iterator[tuple[int, int, bytes]]:
        """All stored nodes as ``(level, index, hash)``."""
        rows = self.connection.execute(select(NodeRow.level, NodeRow.index, NodeRow.hash))
        yield from rows.yield_per(_LEAVES_AT_ONCE)

    def leaves(self) -> Iterator[Leaf]:
        """All leaves in order, including those whose receipt is missing."""
        after: int | None = None
        more = True
        while more:
            page = select(ReceiptRow.leaf).order_by(ReceiptRow.leaf).limit(_LEAVES_AT_ONCE)
            receipts = self.connection.scalars(page if after is None else page.where(ReceiptRow.leaf > after)).all()
            more = len(receipts) == _LEAVES_AT_ONCE
            last = receipts[-1] if more else None
            yield from self._between(after, last)
            after = last

    def max_leaves(self) -> int:
        """An upper bound of the log's size: a row with a higher leaf number was inserted by someone else."""
        receipts = self.connection.scalar(select(func.count()).select_from(ReceiptRow)) or 0
        return receipts + (self.connection.scalar(select(func.count()).select_from(HeadRow)) or 0)

    def leaves_of(self, saga_id: str) -> list[Leaf]:
        """The saga's leaves, in the order of its receipts."""
        receipts = self.connection.scalars(
            select(ReceiptRow.leaf).where(ReceiptRow.saga == saga_id).order_by(ReceiptRow.n)
        ).all()
        return [leaf for index in receipts for leaf in self._between(index - 1, index)]

    def node(self, node: Node) -> bytes | None:
        """A stored node, or None."""
        level, index = node
        return self.connection.scalar(select(NodeRow.hash).where(NodeRow.level == level, NodeRow.index == index))

    def inclusion(self, leaf: int, size: int) -> list[bytes]:
        """The inclusion proof of a leaf in the tree of that size, nearest sibling first."""
        ranges = inclusion_ranges(leaf, size)
        lookup = fetch_nodes(self.connection, [node for leaves in ranges for node in nodes_of(leaves)])
        return [range_hash(leaves, lookup) for leaves in ranges]

    def _between(self, after: int | None, last: int | None) -> Iterator[Leaf]:
        """The leaves after ``after`` up to and including ``last``; None means no bound."""
        rows = select(ReceiptRow.leaf, ReceiptRow.saga, ReceiptRow.n, ReceiptRow.content, ReceiptRow.body)
        entries = select(EntryRow.leaf, EntryRow.seq, EntryRow.body).order_by(EntryRow.leaf, EntryRow.seq)
        if after is not None:
            rows, entries = rows.where(ReceiptRow.leaf > after), entries.where(EntryRow.leaf > after)
        if last is not None:
            rows, entries = rows.where(ReceiptRow.leaf <= last), entries.where(EntryRow.leaf <= last)
        receipts = {
            leaf: StoredReceipt(saga, n, content, body)
            for leaf, saga, n, content, body in self.connection.execute(rows)
        }
        records: dict[int, list[tuple[int, str]]] = {}
        for leaf, seq, body in self.connection.execute(entries):
            records.setdefault(leaf, []).append((seq, body))
        for number in sorted(receipts.keys() | records.keys()):
            yield Leaf(number, receipts.get(number), tuple(records.get(number, ())))


@contextmanager
def read_log(where: str | Path) -> Generator[LogReader]:
    """Open a log by path (SQLite) or SQLAlchemy URL.

    Raises:
        AuditError: The log does not exist or can't be read.
    """
    engine = open_database(where, LogTables, create=False)
    try:
        with reading(engine) as connection:
            yield LogReader(connection)
    finally:
        engine.dispose()


@cache
def _nodes_query(count: int) -> Select[int, int, bytes]:
    # Not `(level, index) IN (...)`: SQLite scans the whole table for it.
    each = (and_(NodeRow.level == bindparam(f"l{n}"), NodeRow.index == bindparam(f"i{n}")) for n in range(count))
    return select(NodeRow.level, NodeRow.index, NodeRow.hash).where(or_(false(), *each))


def fetch_nodes(connection: Connection, nodes: Iterable[Node]) -> Lookup:
    """Fetch the nodes in one query, and return their lookup."""
    wanted = [*nodes]
    values = {f"l{n}": level for n, (level, _) in enumerate(wanted)}
    values |= {f"i{n}": index for n, (_, index) in enumerate(wanted)}
    rows = connection.execute(_nodes_query(len(wanted)), values)
    hashes = {(level, index): value for level, index, value in rows}

    def lookup(node: Node) -> bytes:
        try:
            return hashes[node]
        except KeyError:
            raise AuditError(f"tree node {node} is missing from the log: run `countermand audit verify`") from None

    return lookup
