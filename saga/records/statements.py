"""The SQL that writes, deletes and searches the records. The tables are in ``saga/audit/database.py``.

A saga can close more than once. Say that it commits on Monday, and is revoked on Tuesday. It then has:

- two versions, each with the encrypted state in which a workflow left the saga, and each signed by an audit receipt;
- one record, with the latest state in plain text, by which lists are filtered and sorted;
- its search terms, its ``once_per`` claims, and its facts (``fact_rows.py``).

The receipt that signs a version's digest is a numbered leaf of the audit log.

Writers run one at a time, so they can read a row and then change it without a race. The queries follow the indexes, so
that a list reads little more than the rows that it returns.
"""

import secrets
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sqlalchemy import (
    BigInteger,
    BindParameter,
    ColumnElement,
    Connection,
    Select,
    bindparam,
    delete,
    exists,
    func,
    insert,
    or_,
    select,
    update,
)
from sqlalchemy.orm import InstrumentedAttribute, aliased

from countermand.saga.audit.chain import SagaRecordDigest
from countermand.saga.audit.database import (
    LockRow,
    OncePerClaimRow,
    RecordRow,
    RecordVersionRow,
    SearchTermRow,
    WordRow,
    insert_into,
)
from countermand.saga.audit.receipt_checks import RecordIndexRows, StoredSagaRecord
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.access import Scope, stored_tenant
from countermand.saga.model.ids import SagaName
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.types import Principal
from countermand.saga.model.user_accounts import stored_name
from countermand.saga.records import fact_rows
from countermand.saga.records.claims import OncePerClaim, restore_claim
from countermand.saga.records.jobs import mark_outdated
from countermand.saga.records.search import HAS_EFFECT_TERMS, IS_EMPTY, SagaFilters, SagaQuery
from countermand.saga.records.timestamps import microseconds

_COLUMNS = (RecordRow.id, RecordRow.decided, RecordRow.tenant, RecordRow.started)

HAS_STEPS = ~exists().where(SearchTermRow.record == RecordRow.id, SearchTermRow.term == IS_EMPTY).correlate(RecordRow)
"""Whether a record is more than an entry in the lists."""

_LATER = aliased(RecordRow)
IS_SUPERSEDED = exists().where(_LATER.saga == RecordRow.saga, _LATER.started > RecordRow.started)
"""Whether a later saga has a record under the same id."""

# These are built once: each append runs them, and building a statement takes as long as running it.
_FIND_RECORDS = select(RecordRow.saga, RecordRow.execution, *_COLUMNS).where(
    RecordRow.saga.in_(bindparam("sagas", expanding=True))
)
_ADD_RECORDS = insert(RecordRow).returning(RecordRow.saga, *_COLUMNS)


class _RecordColumns(NamedTuple):
    """The columns of a ``RecordRow``. Times are in microseconds since 1970."""

    id: int
    decided: int
    tenant: str
    started: int


class SagaRecordWrite(NamedTuple):
    """A closed saga, ready to be written: its search terms, its encrypted list item and body, claims and facts."""

    saga: ClosedSaga
    terms: frozenset[str]
    line: bytes
    body: bytes
    claims: tuple[OncePerClaim, ...]
    facts: fact_rows.SealedFacts | None = None

    @classmethod
    def write_all(cls, records: Mapping[int, SagaRecordWrite], connection: Connection) -> dict[int, SagaRecordDigest]:
        """Add versions of different sagas to their records. Returns the digest that the receipt at each leaf must sign.

        The number of statements does not grow with the number of sagas, except for claims and for later versions.
        """
        found = _find_records([version.saga for version in records.values()], connection)
        added = _add_records([version.saga for version in records.values() if version.saga.id not in found], connection)

        stored: list[tuple[StoredSagaRecord, _RecordColumns]] = []
        term_rows: list[Mapping[str, object]] = []
        for leaf, version in records.items():
            record = found.get(version.saga.id) or added[version.saga.id]
            new_terms = version.terms
            if version.saga.id in found:
                new_terms = new_terms.difference(
                    connection.scalars(select(SearchTermRow.term).filter_by(record=record.id))
                )
                _update_record(record, version.saga, connection)
            columns = {"record": record.id, "tenant": record.tenant, "started": record.started}
            term_rows += [{**columns, "term": term} for term in new_terms]
            stored.append((_stored_version(version, record, leaf), record))
            for claim in version.claims:
                restore_claim(claim, connection)

        connection.execute(insert_into(RecordVersionRow), [_row_of(version, record) for version, record in stored])
        if term_rows:
            connection.execute(insert_into(SearchTermRow), term_rows)
        if facts := {leaf: version.facts for leaf, version in records.items() if version.facts}:
            fact_rows.put(facts, connection)
        mark_outdated([*found, *added], connection)
        return {version.leaf: version.digest for version, _ in stored}


def _execution_of(saga: ClosedSaga) -> str:
    return saga.first_call.execution


def _find_records(sagas: Sequence[ClosedSaga], connection: Connection) -> dict[str, _RecordColumns]:
    """The records of those sagas that have closed before, by their ids."""
    executions = {saga.id: _execution_of(saga) for saga in sagas}
    rows = connection.execute(_FIND_RECORDS, {"sagas": [*executions]})
    return {row.saga: _RecordColumns(*row[2:]) for row in rows if row.execution == executions[row.saga]}


def _add_records(sagas: Sequence[ClosedSaga], connection: Connection) -> dict[str, _RecordColumns]:
    """Create the records of sagas that close for the first time, and return them by their ids."""
    if not sagas:
        return {}
    rows = [
        {
            "saga": saga.id,
            "execution": _execution_of(saga),
            "tenant": saga.principal.stored.tenant,
            "account": saga.principal.stored.user,
            "state": saga.state,
            "failed_tool": "",
            "started": microseconds(saga.started),
            "decided": microseconds(saga.decided),
        }
        for saga in sagas
    ]
    return {row.saga: _RecordColumns(*row[1:]) for row in connection.execute(_ADD_RECORDS, rows)}


def _update_record(record: _RecordColumns, saga: ClosedSaga, connection: Connection) -> None:
    """Give a record the state in which its saga has closed again."""
    decided = microseconds(saga.decided)
    # The append of an earlier version may be retried, and arrive after that of a later version.
    if decided >= record.decided:
        connection.execute(update(RecordRow).values(state=saga.state, decided=decided).filter_by(id=record.id))


def _stored_version(version: SagaRecordWrite, record: _RecordColumns, leaf: int) -> StoredSagaRecord:
    """All that a version's digest covers, which includes some of its record's columns."""
    saga = version.saga
    indexed = RecordIndexRows(
        terms=tuple(sorted(version.terms)), claims=tuple(claim.action for claim in version.claims)
    )
    return StoredSagaRecord(
        leaf=leaf,
        saga=saga.id,
        execution=_execution_of(saga),
        tenant=record.tenant,
        account=saga.principal.stored.user,
        started=record.started,
        decided=microseconds(saga.decided),
        state=saga.state.value,
        # Without it, the signed digest would let anyone test guesses about a record that was erased.
        nonce=secrets.token_bytes(32),
        indexed=indexed.model_dump_json(),
        line=version.line,
        body=version.body,
    )


def _row_of(stored: StoredSagaRecord, record: _RecordColumns) -> dict[str, object]:
    return {
        "record": record.id,
        "leaf": stored.leaf,
        "decided": stored.decided,
        "state": stored.state,
        "nonce": stored.nonce,
        "indexed": stored.indexed,
        "line": stored.line,
        "body": stored.body,
    }


def remove(records: Collection[int], connection: Connection) -> None:
    """Delete records with their versions, terms, words, claims and facts."""
    is_removed = RecordRow.id.in_(records)

    # A claim is written before its saga has a record, so it refers to the saga and not to the record's id.
    executions = select(RecordRow.saga, RecordRow.execution).where(is_removed)
    for saga, execution in connection.execute(executions).all():
        connection.execute(delete(OncePerClaimRow).filter_by(saga=saga, execution=execution))

    fact_rows.remove(records, connection)
    connection.execute(delete(SearchTermRow).where(SearchTermRow.record.in_(records)))
    connection.execute(delete(WordRow).where(WordRow.record.in_(records)))
    connection.execute(delete(RecordVersionRow).where(RecordVersionRow.record.in_(records)))
    connection.execute(delete(RecordRow).where(is_removed))


def owned_by(scope: Scope | None) -> list[ColumnElement[bool]]:
    """Build the SQL conditions that select a user's records, or a whole tenant's; with None, those of all tenants."""
    conditions = [RecordRow.tenant == stored_tenant(scope)] if scope else []
    if isinstance(scope, Principal):
        conditions.append(RecordRow.account == scope.stored.user)
    return conditions


def matching(scope: Scope | None, search: SagaQuery, words: Sequence[int], without: Iterable[SagaName]) -> Select[int]:
    """Build the query for one page of record ids, the newest first. It skips the sagas named in ``without``.

    ``words`` are the digests of the search's text, the rarest first.
    """
    query = select(RecordRow.id).where((RecordRow.saga + ":" + RecordRow.execution).not_in([*map(str, without)]))
    # Most sagas commit, so any other state narrows the search a lot.
    is_rare_state = not {search.state, search.ending} <= {None, SagaState.COMMITTED}
    query, started = _filtered(query, scope, search, is_rare_state=is_rare_state or bool(words))
    if words:
        query = query.join(WordRow, WordRow.record == RecordRow.id).where(WordRow.word == words[0])
        query = query.where(*has_words(words[1:]))
        started = WordRow.started
    query = query.where(*fact_rows.matching(search))
    if search.batches:
        query = query.where(has_any(search.batch_terms))
    if search.state:
        query = query.where(RecordRow.state == search.state)
    if search.after:
        # This is ``(started, saga) < (after, after_id)``, in a form that bounds the index on the start.
        after = microseconds(search.after)
        query = query.where(started <= after, or_(started < after, RecordRow.saga < search.after_id))
    return query.order_by(started.desc(), RecordRow.saga.desc()).limit(search.limit)


def by_end(
    scope: Scope, filters: SagaFilters, before: tuple[int, str], *, states: Collection[SagaState], since: int
) -> Select[str, str, int]:
    """Build the query for sagas, the most recently ended first.

    Args:
        scope: The user or the tenant whose sagas are selected.
        filters: Further criteria.
        before: The end time and the id of the last saga on the previous page.
        states: The states that they may have.
        since: The earliest end time. Both times are in microseconds since 1970.
    """
    ended, saga_id = before
    query = select(RecordRow.saga, RecordRow.execution, RecordRow.decided).where(
        RecordRow.state.in_(states),
        HAS_STEPS,
        RecordRow.decided.between(since, ended),
        # Ids order the sagas that ended at the same time.
        or_(RecordRow.decided < ended, RecordRow.saga < saga_id),
    )
    query, _ = _filtered(query, scope, filters, is_rare_state=False)
    return query.order_by(RecordRow.decided.desc(), RecordRow.saga.desc())


def of_users(scope: Scope, filters: SagaFilters, *, since: int) -> Select[int]:
    """Build the query for the sagas that match some filters, act for a user, and were not undone."""
    is_not_undone = RecordRow.state.not_in([SagaState.COMPENSATED, SagaState.PARTLY_COMPENSATED])
    query = select(RecordRow.id).where(RecordRow.account.is_not(None), is_not_undone, HAS_STEPS)
    return selected(query.where(RecordRow.decided >= since), scope, filters)


def selected[*ColumnsT](query: Select[*ColumnsT], scope: Scope | None, filters: SagaFilters) -> Select[*ColumnsT]:
    """Limit a query on the records to those that match some filters."""
    return _filtered(query, scope, filters, is_rare_state=False)[0]


def lasting_with_any(terms: Collection[str], *, since: int) -> Select[str]:
    """Build the query for the committed and kept sagas of all tenants; if there are terms, for those with any."""
    query = select(RecordRow.saga).where(RecordRow.state.in_(LASTING), HAS_STEPS, RecordRow.decided >= since)
    if not terms:
        return query
    return query.where(exists().where(SearchTermRow.record == RecordRow.id, SearchTermRow.term.in_(terms)))


def not_compensated(terms: Collection[str], tenant: str, *, since: int) -> Select[str, str]:
    """Build the query for the sagas that have one of these search terms and were not undone, each with its term."""
    return (
        select(RecordRow.saga, SearchTermRow.term)
        .join(SearchTermRow, SearchTermRow.record == RecordRow.id)
        .where(SearchTermRow.term.in_(terms), SearchTermRow.tenant == stored_name(tenant))
        .where(RecordRow.state != SagaState.COMPENSATED, RecordRow.decided >= since)
    )


def _first_closed_after(time: ColumnElement[int]) -> Select[str, str]:
    # A record has only the time of its last closing, which may be that of a revocation. So this asks its versions.
    has_closed_before = exists().where(RecordVersionRow.record == RecordRow.id, RecordVersionRow.decided <= time)
    return (
        select(RecordRow.saga, RecordRow.execution)
        .where(RecordRow.state != SagaState.COMPENSATED, ~has_closed_before)
        .order_by(RecordRow.decided)
    )


def has_any(terms: Collection[str] | BindParameter[Any]) -> ColumnElement[bool]:
    """Build the condition that a record has one of these search terms, which few records have."""
    return RecordRow.id.in_(select(SearchTermRow.record).where(SearchTermRow.term.in_(terms)))


def has_words(digests: Iterable[int]) -> list[ColumnElement[bool]]:
    """Build the conditions that a record has all these words."""
    other = aliased(WordRow)
    return [exists().where(other.record == RecordRow.id, other.word == word) for word in digests]


def lacks(term: str) -> ColumnElement[bool]:
    """Build the condition that a record does not have a search term, which most records have."""
    return ~exists().where(SearchTermRow.record == RecordRow.id, SearchTermRow.term == term)


# A revocation runs these for each step, and building one takes longer than running it. See ``key_of`` for their values.
_OWN = aliased(RecordRow)
_OWN_VERSION = aliased(RecordVersionRow)
_IS_OTHER = (RecordRow.saga != bindparam("saga")) | (RecordRow.execution != bindparam("execution"))
_HAS_TERMS = has_any(bindparam("terms", expanding=True))

ENDED_AFTER = _first_closed_after(
    select(func.min(_OWN_VERSION.decided))
    .join(_OWN, _OWN.id == _OWN_VERSION.record)
    .where(_OWN.saga == bindparam("saga"), _OWN.execution == bindparam("execution"))
    .scalar_subquery()
)
"""The sagas of all tenants that first closed after a saga, and were not undone."""

ENDED_AFTER_WITH_TERMS = ENDED_AFTER.where(_HAS_TERMS)

ENDED_SINCE_START_WITH_TERMS = _first_closed_after(bindparam("started", type_=BigInteger)).where(_IS_OTHER, _HAS_TERMS)
"""Also has the other sagas that closed while this one was running."""

LAST_UNINDEXED = (
    select(func.max(RecordVersionRow.leaf), func.max(RecordVersionRow.decided).filter(lacks(HAS_EFFECT_TERMS)))
    .join(RecordRow, RecordRow.id == RecordVersionRow.record)
    .where(RecordVersionRow.leaf > bindparam("after_leaf"))
)
"""The last leaf of the newer versions, and the last end of those that lack their ``effect_terms``."""


def key_of(saga: ClosedSaga) -> dict[str, object]:
    """The values by which these queries know a saga."""
    return {"saga": saga.id, "execution": _execution_of(saga), "started": microseconds(saga.started)}


def open_holders_of(lock_digests: Collection[str]) -> Select[str]:
    """Build the query for the sagas that hold one of these locks, and have no record yet."""
    # The owner of a lock is ``<saga id>:<execution>``. A revocation holds it for that owner, from another workflow.
    is_own_workflow = LockRow.owner.startswith(LockRow.workflow + ":")
    has_record = exists().where(RecordRow.saga == LockRow.workflow)
    is_granted = LockRow.waits_until.is_(None)
    return select(LockRow.workflow).where(LockRow.lock.in_(lock_digests), is_granted, is_own_workflow, ~has_record)


def _filtered[*ColumnsT](
    query: Select[*ColumnsT], scope: Scope | None, filters: SagaFilters, *, is_rare_state: bool
) -> tuple[Select[*ColumnsT], InstrumentedAttribute[int]]:
    """Add the filters to a query, in such a way that the database starts from the most selective index.

    The database starts either from the rows of one search term, or from the records of a tenant, a user or a state.
    Both tables have the saga's start in their indexes. This also returns the start column of the chosen table: a
    caller that sorts by that column gets the index's own order.
    """
    query = query.where(*owned_by(scope))
    terms = filters.terms
    started = RecordRow.started

    # An id, a thread or a batch selects few sagas. A tool, a build or a queue may select nearly all.
    has_rare_term = bool(filters.id or filters.thread or filters.batch)
    has_selective_column = isinstance(scope, Principal) or bool(filters.user) or is_rare_state
    if has_rare_term or (terms and not has_selective_column):
        most_selective = terms.pop(0)
        query = query.join(SearchTermRow, SearchTermRow.record == RecordRow.id)
        query = query.where(SearchTermRow.term == most_selective, SearchTermRow.tenant == RecordRow.tenant)
        started = SearchTermRow.started

    for term in terms:
        other = aliased(SearchTermRow)
        query = query.where(exists().where(other.record == RecordRow.id, other.term == term))
    if filters.user:
        query = query.where(RecordRow.account == stored_name(filters.user))
    if filters.since:
        query = query.where(started >= microseconds(filters.since))
    if filters.until:
        query = query.where(started < microseconds(filters.until))
    return query, started
