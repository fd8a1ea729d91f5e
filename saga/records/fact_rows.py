"""The SQL of the sagas' facts. The tables are in ``saga/audit/database.py``.

A record has one row with its ``SagaFacts`` in an envelope. Its ending, its amounts and the ids of its failures are also
columns, by which SQL adds up and filters. No text of a request or of an error is among those.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from sqlalchemy import ColumnElement, Connection, Select, bindparam, delete, exists, func, select

from countermand.saga.audit.database import (
    AmountRow,
    FactsRow,
    FailureRow,
    RecordRow,
    RecordVersionRow,
    WordIndexRow,
    insert_into,
)
from countermand.saga.records.facts import SagaFacts, states_of
from countermand.saga.records.search import UNKNOWN, SagaQuery

TABLES = (FactsRow, AmountRow, FailureRow)

ENDING = func.coalesce(
    select(FactsRow.ending).where(FactsRow.record == RecordRow.id).scalar_subquery(), RecordRow.state
)
"""A record's ending. One that has no facts yet counts by its state."""

# These are built once: each append runs them, and building a statement takes as long as running it.
_OF_LEAVES = select(RecordVersionRow.record).where(RecordVersionRow.leaf.in_(bindparam("leaves", expanding=True)))
_NEWEST_VERSIONS = (
    select(RecordVersionRow.record, func.max(RecordVersionRow.leaf), func.count())
    .where(RecordVersionRow.record.in_(_OF_LEAVES))
    .group_by(RecordVersionRow.record)
)
_DELETE_FACTS = delete(FactsRow).where(FactsRow.record.in_(bindparam("records", expanding=True)))


class SealedFacts(NamedTuple):
    """Facts with their envelope, and the number of the record's versions from which they are derived."""

    facts: SagaFacts
    envelope: bytes
    versions: int


def put(by_leaf: Mapping[int, SealedFacts], connection: Connection) -> None:
    """Store the facts of records, each given by the leaf of its newest version.

    Facts are dropped if their record has got another version since they were derived, or was erased.
    """
    found = connection.execute(_NEWEST_VERSIONS, {"leaves": [*by_leaf]})
    current = {
        record: leaf for record, leaf, versions in found if leaf in by_leaf and by_leaf[leaf].versions == versions
    }

    rows: dict[type, list[dict[str, object]]] = {table: [] for table in TABLES}
    for record, leaf in current.items():
        facts, envelope, _ = by_leaf[leaf]
        columns = {"leaf": leaf, "ending": facts.ending, "lacks_tool": facts.lacks_tool, "facts": envelope}
        rows[FactsRow].append({"record": record, **columns})
        amounts = [(kind, *amount) for kind, of_kind in facts.money.amounts.items() for amount in of_kind.items()]
        for kind, currency, amount in [*amounts, *([(UNKNOWN, "", 0)] if facts.money.is_incomplete else [])]:
            rows[AmountRow].append({"record": record, "kind": kind, "currency": currency, "amount": amount})
        for failure, part in {failure.id: failure.of for failure in facts.failures}.items():
            rows[FailureRow].append({"record": record, "failure": failure, "part": part})

    remove(current, connection)
    for table, values in rows.items():
        if values:
            connection.execute(insert_into(table), values)


def remove(records: Collection[int], connection: Connection) -> None:
    """Delete the facts of some records."""
    if connection.execute(_DELETE_FACTS, {"records": [*records]}).rowcount:
        connection.execute(delete(AmountRow).where(AmountRow.record.in_(records)))
        connection.execute(delete(FailureRow).where(FailureRow.record.in_(records)))


def remove_orphans(connection: Connection) -> None:
    """Delete the facts of the oldest records, if a worker of 0.7 has deleted only those records."""
    oldest = select(func.min(RecordRow.id)).scalar_subquery()
    remove(connection.scalars(select(FactsRow.record).where(FactsRow.record < oldest).limit(1_000)).all(), connection)


def outdated(leaves: ColumnElement[bool]) -> Select[int]:
    """Build the query for the records whose facts lack one of these versions, the newest first."""
    is_covered = exists().where(FactsRow.record == RecordVersionRow.record, FactsRow.leaf >= RecordVersionRow.leaf)
    return select(RecordVersionRow.record).where(leaves, ~is_covered).order_by(RecordVersionRow.leaf.desc())


IS_UNINDEXED = RecordVersionRow.leaf >= func.coalesce(select(WordIndexRow.next_version).scalar_subquery(), 0)
"""The versions that the index of words has not reached. It leaves none behind whose facts are outdated."""


def matching(search: SagaQuery) -> list[ColumnElement[bool]]:
    """Build the conditions for the records that a figure of the overview has counted."""
    conditions: list[ColumnElement[bool]] = []
    if search.ending:
        conditions += [RecordRow.state.in_(sorted(states_of(search.ending))), ENDING.in_([search.ending])]
    if search.money:
        conditions.append(exists().where(AmountRow.record == RecordRow.id, AmountRow.kind == search.money))
    if search.failure:
        conditions.append(exists().where(FailureRow.record == RecordRow.id, FailureRow.failure == search.failure))
    return conditions
