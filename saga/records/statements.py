"""The SQL of the record. Writers run one at a time, and a list reads little more than the rows that it returns."""

import secrets
from collections.abc import Collection
from datetime import UTC, datetime, timedelta
from typing import NamedTuple, TypeVarTuple

from sqlalchemy import ColumnElement, Connection, Select, bindparam, delete, exists, func, insert, or_, select, update
from sqlalchemy.orm import InstrumentedAttribute, aliased

from countermand.saga.audit.chain import RecordSeal
from countermand.saga.audit.checks import Indexed, StoredClosing
from countermand.saga.audit.database import HOUR, ClaimRow, ClosingRow, CountRow, RecordRow, TermRow
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.model.reports import LASTING, SagaState
from countermand.saga.model.types import Principal
from countermand.saga.records.claims import Claim, restore_claim
from countermand.saga.records.lines import Filters, Search

ColumnsT = TypeVarTuple("ColumnsT")

EPOCH = datetime.fromtimestamp(0, UTC)

_COUNTED = (RecordRow.tenant, RecordRow.started, RecordRow.state, RecordRow.failed_tool)

# Each append runs these, and building a statement takes as long as running it.
_KNOWN = select(RecordRow.id, RecordRow.decided, *_COUNTED).filter_by(
    saga=bindparam("saga"), execution=bindparam("execution")
)
_ADD_RECORD = insert(RecordRow).returning(RecordRow.id)
_ADD_TO_COUNT = (
    update(CountRow)
    .filter_by(**{name: bindparam(f"of_{name}") for name in ("tenant", "hour", "state", "failed_tool")})
    .values(sagas=CountRow.sagas + bindparam("change"))
)


class Closing(NamedTuple):
    """A closed saga, ready to be written: its search terms, its sealed line and body, and its claims."""

    saga: ClosedSaga
    terms: frozenset[str]
    line: bytes
    body: bytes
    claims: tuple[Claim, ...]


def microseconds(time: datetime) -> int:
    """Convert a time to microseconds since the epoch, as the tables store it."""
    return (time - EPOCH) // timedelta(microseconds=1)


def write(closing: Closing, connection: Connection, leaf: int) -> RecordSeal:
    """Write a closing to its saga's record, and return the seal for the receipt to sign.

    Retried closings may arrive out of order, so the one that was decided last sets the record's state.
    """
    saga, owner = closing.saga, closing.saga.principal
    key = {"saga": saga.id, "execution": saga.steps[0].call.execution}
    failed_tool = saga.failed_tool or ""
    started, decided = microseconds(saga.started), microseconds(saga.decided)
    known = connection.execute(_KNOWN, key).first()
    if known is None:
        row = {"tenant": owner.tenant, "account": owner.user, "state": saga.state, "failed_tool": failed_tool}
        record = connection.scalars(_ADD_RECORD, {**key, **row, "started": started, "decided": decided}).one()
        tenant, terms = owner.tenant, closing.terms
        _count(connection, (tenant, started, saga.state, failed_tool), +1)
    else:
        record, tenant, started = known.id, known.tenant, known.started
        terms = closing.terms.difference(connection.scalars(select(TermRow.term).filter_by(record=record)))
        if decided >= known.decided:
            failed_tool = failed_tool or known.failed_tool
            latest = update(RecordRow).values(state=saga.state, failed_tool=failed_tool, decided=decided)
            connection.execute(latest.filter_by(id=record))
            _count(connection, (tenant, started, known.state, known.failed_tool), -1)
            _count(connection, (tenant, started, saga.state, failed_tool), +1)
    actions = tuple(claim.action for claim in closing.claims)
    stored = StoredClosing(
        leaf=leaf,
        saga=saga.id,
        execution=key["execution"],
        tenant=tenant,
        account=owner.user,
        started=started,
        decided=decided,
        state=saga.state.value,
        nonce=secrets.token_bytes(32),
        indexed=Indexed(terms=tuple(sorted(closing.terms)), claims=actions).model_dump_json(),
        line=closing.line,
        body=closing.body,
    )
    own = ("leaf", "decided", "state", "nonce", "indexed", "line", "body")
    connection.execute(insert(ClosingRow), {"record": record, **{name: getattr(stored, name) for name in own}})
    for claim in closing.claims:
        restore_claim(claim, connection)
    if terms:
        rows = [{"record": record, "term": term, "tenant": tenant, "started": started} for term in terms]
        connection.execute(insert(TermRow), rows)
    return stored.seal


def remove(records: Collection[int], connection: Connection) -> None:
    """Delete records with everything that refers to them."""
    for tenant, started, state, tool in connection.execute(select(*_COUNTED).where(RecordRow.id.in_(records))).all():
        _count(connection, (tenant, started, state, tool), -1)
    for saga, execution in connection.execute(
        select(RecordRow.saga, RecordRow.execution).where(RecordRow.id.in_(records))
    ).all():
        connection.execute(delete(ClaimRow).filter_by(saga=saga, execution=execution))
    connection.execute(delete(TermRow).where(TermRow.record.in_(records)))
    connection.execute(delete(ClosingRow).where(ClosingRow.record.in_(records)))
    connection.execute(delete(RecordRow).where(RecordRow.id.in_(records)))


def _count(connection: Connection, counted: tuple[str, int, str, str], change: int) -> None:
    tenant, started, state, failed_tool = counted
    key = {"tenant": tenant, "hour": started // HOUR, "state": state, "failed_tool": failed_tool}
    values = {f"of_{name}": value for name, value in key.items()}
    if not connection.execute(_ADD_TO_COUNT, {**values, "change": change}).rowcount:
        connection.execute(insert(CountRow).values(**key, sagas=change))
    elif change < 0:
        connection.execute(delete(CountRow).filter_by(**key, sagas=0))


def owned_by(scope: Principal) -> list[ColumnElement[bool]]:
    """Build the SQL conditions that select a user's records, or the whole tenant's if ``scope`` has no user."""
    return [RecordRow.tenant == scope.tenant, *([RecordRow.account == scope.user] if scope.user else [])]


def matching(scope: Principal, search: Search, without: Collection[str]) -> Select[int]:
    """Build the query for one page of record ids, the last one to begin first."""
    query = select(RecordRow.id).where(RecordRow.saga.not_in(without))
    query, started = _filtered(query, scope, search, is_rare_state=search.state not in {None, SagaState.COMMITTED})
    if search.state:
        query = query.where(RecordRow.state == search.state)
    if search.after:
        after = microseconds(search.after)
        query = query.where(started <= after, or_(started < after, RecordRow.saga < search.after_id))
    return query.order_by(started.desc(), RecordRow.saga.desc()).limit(search.limit)


def lasting(scope: Principal, filters: Filters, before: tuple[int, str], *, since: int) -> Select[str, str, int]:
    """Build the query for the committed and kept sagas that precede a time and an id, the last one to end first."""
    ended, saga_id = before
    query = select(RecordRow.saga, RecordRow.execution, RecordRow.decided).where(
        RecordRow.state.in_(LASTING),
        RecordRow.decided.between(since, ended),
        or_(RecordRow.decided < ended, RecordRow.saga < saga_id),
    )
    query, _ = _filtered(query, scope, filters, is_rare_state=False)
    return query.order_by(RecordRow.decided.desc(), RecordRow.saga.desc())


def _filtered(
    query: Select[*ColumnsT], scope: Principal, filters: Filters, *, is_rare_state: bool
) -> tuple[Select[*ColumnsT], InstrumentedAttribute[int]]:
    """Add the filters, so that the most selective one uses its index. Also returns that index's column of the start."""
    query = query.where(*owned_by(scope))
    terms = filters.terms
    started = RecordRow.started
    has_rare_term = filters.id or filters.thread or filters.batch
    if has_rare_term or (terms and not (scope.user or filters.user or is_rare_state)):
        query = query.join(TermRow, TermRow.record == RecordRow.id)
        query = query.where(TermRow.term == terms.pop(0), TermRow.tenant == scope.tenant)
        started = TermRow.started
    for term in terms:
        other = aliased(TermRow)
        query = query.where(exists().where(other.record == RecordRow.id, other.term == term))
    if filters.user:
        query = query.where(RecordRow.account == filters.user)
    if filters.since:
        query = query.where(started >= microseconds(filters.since))
    if filters.until:
        query = query.where(started < microseconds(filters.until))
    return query, started


def counted(scope: Principal) -> Select[int, str, str, int]:
    """The number of records by hour, state and failed tool."""
    if scope.user is None:
        return select(CountRow.hour, CountRow.state, CountRow.failed_tool, CountRow.sagas).filter_by(
            tenant=scope.tenant
        )
    groups = ((RecordRow.started // HOUR).label("hour"), RecordRow.state, RecordRow.failed_tool)
    return select(*groups, func.count()).where(*owned_by(scope)).group_by("hour", *groups[1:])
