"""Encrypts the envelopes in a database with the current payload key, while workers go on using it."""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, Engine, LargeBinary, RowMapping, func, select, update
from sqlalchemy.orm import InstrumentedAttribute

from countermand.saga.storage.database import reading, truncate_journal, writing
from countermand.saga.storage.envelope import HEADER_BYTES, EnvelopeCodec, UndecodableValue, key_id_in

_AT_ONCE = 100
"""Values for each transaction. They are few, because on SQLite a transaction blocks the workers' writes."""

Column = InstrumentedAttribute[bytes]


class RekeyCounts(NamedTuple):
    """How many values of a batch now have the current key, and how many could not be opened."""

    values: int
    unreadable: int


@dataclass(frozen=True)
class EncryptedColumns:
    """The columns of a database whose values are envelopes."""

    engine: Engine
    columns: Sequence[Column]

    def count_by_key(self) -> Counter[str]:
        """Count the values by the id of the key that they need."""
        counts = Counter[str]()
        with reading(self.engine) as connection:
            for column in self.columns:
                headers = select(_header_in(column).label("header")).subquery()
                query = select(headers.c.header, func.count()).group_by(headers.c.header)
                for header, values in connection.execute(query):
                    counts[key_id_in(header)] += values
        return counts

    def rekey(self, envelope: EnvelopeCodec) -> Iterator[RekeyCounts]:
        """Give each value the envelope's current key, in batches. It can be interrupted and repeated."""
        for column in self.columns:
            primary_key = column.class_.__table__.primary_key
            with reading(self.engine) as connection:
                outdated = select(*primary_key).where(_header_in(column) != envelope.header)
                rows = connection.execute(outdated).mappings().all()
            for batch in batched(rows, _AT_ONCE, strict=False):
                # Each row is locked by itself, so on PostgreSQL this need not hold up the appends to the audit log.
                with writing(self.engine, exclusive=False) as connection:
                    counts = _rekey_rows(column, batch, envelope, connection)
                yield counts
        # SQLite's write-ahead log still has the values as they were under the old key.
        truncate_journal(self.engine)


def _header_in(column: Column) -> ColumnElement[bytes]:
    return func.substr(column, 1, HEADER_BYTES, type_=LargeBinary)


def _rekey_rows(
    column: Column, rows: Sequence[RowMapping], envelope: EnvelopeCodec, connection: Connection
) -> RekeyCounts:
    """Give a column's values the current key, in the rows with these primary keys."""
    values = 0
    unreadable = 0
    for primary_key in rows:
        # Lock the row. Otherwise a worker could write a newer value meanwhile, which this update would overwrite.
        stored = connection.scalar(select(column).filter_by(**primary_key).with_for_update())
        if stored is None:
            # The row was deleted after it was listed.
            continue
        try:
            rekeyed = envelope.rekey(stored)
        except UndecodableValue:
            unreadable += 1
            continue
        connection.execute(update(column.class_.__table__).filter_by(**primary_key).values({column.key: rekeyed}))
        values += 1
    return RekeyCounts(values, unreadable)
