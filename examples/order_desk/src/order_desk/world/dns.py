"""DNS provider: versioned records; an undo restores the previous record.

The zone is stored as a log of changes. The last change of a name is its current record; the last propagated change is
what resolvers return. An undo appends a change too, so nothing is ever overwritten.
"""

from sqlalchemy import JSON, Select, func, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.database import Base
from order_desk.world.errors import ApiError, missing
from order_desk.world.idempotency import probe
from order_desk.world.ledger import ActiveEffect
from order_desk.world.models.common import Page, Paging, ProbeRequest, Undo, UndoResponse
from order_desk.world.models.dns import (
    Content,
    DnsState,
    Record,
    RecordName,
    RecordType,
    Register,
    Registered,
    Resolved,
    Restored,
)
from order_desk.world.operations import Call, Provider, effect, read


class ChangeRow(Base, kw_only=True):
    """One change of a record; ``version`` 0 means that the name has no record after it.

    ``version`` is the ``seq`` of the change that first wrote the record, also when an undo restores it.
    ``before`` is the previous change, ``undone`` whether this one has been undone.
    """

    __tablename__ = "dns_changes"

    seq: Mapped[int] = mapped_column(primary_key=True, autoincrement=True, init=False)
    name: Mapped[str] = mapped_column(index=True)
    type: Mapped[RecordType]
    values: Mapped[list[str]] = mapped_column(JSON, default_factory=list)
    ttl: Mapped[int] = mapped_column(default=0)
    version: Mapped[int] = mapped_column(default=0)
    key: Mapped[str | None] = mapped_column(default=None, index=True)
    before: Mapped[int | None] = mapped_column(default=None)
    undone: Mapped[bool] = mapped_column(default=False)
    live_at: Mapped[float]

    @property
    def id(self) -> str:
        """The record's id."""
        return f"rec_{self.version}"


class OwnerRow(Base, kw_only=True):
    """The customer for whom a version of a record was written. A record without one is open to all."""

    __tablename__ = "dns_owners"

    version: Mapped[int] = mapped_column(primary_key=True)
    owner: Mapped[str]


def write(session: Session, content: Content, *, key: str | None, live_at: float) -> ChangeRow:
    """Write a record, replacing any current one."""
    before = _last(session, content)
    row = ChangeRow(
        name=content.name,
        type=content.type,
        values=list(content.values),
        ttl=content.ttl,
        key=key,
        before=before.seq if before else None,
        live_at=live_at,
    )
    session.add(row)
    session.flush()
    row.version = row.seq
    return row


def register(call: Call, body: Register) -> Registered:
    """Write a record, if the current one has the expected version, and is not another owner's."""
    previous = _current_record(call.session, body)
    current = previous.version if previous else None
    owned = call.session.get(OwnerRow, current) if current else None
    if body.owner and owned and owned.owner != body.owner:
        raise ApiError(409, "name_taken", f"{body.name} belongs to another customer.")
    if body.expected_version not in ("any", current):
        raise ApiError(
            409,
            "version_conflict",
            f"expected_version: {body.name} {body.type} is at version {current or 'none (no record)'}, "
            f"but {body.expected_version or 'no record'} was expected.",
        )
    row = write(call.session, body, key=call.key, live_at=call.now + call.settings.propagation_delay_s)
    if body.owner:
        call.session.add(OwnerRow(version=row.version, owner=body.owner))
    call.record("do", "route", row.id)
    return Registered(record=Record.model_validate(row), previous=previous)


def unregister(call: Call, body: Undo) -> UndoResponse[Restored]:
    """Restore the record that a write replaced, if the written record is still current."""
    written = _written(call.session, body)
    if written is None or written.undone:
        return UndoResponse[Restored](outcome="noop", result=None)
    name = RecordName(name=written.name, type=written.type)
    current = _current_record(call.session, name)
    if current is None or current.version != written.version:
        raise ApiError(
            409,
            "changed_since",
            f"{written.name} {written.type} was changed since version {written.version} was written; "
            "the newer record is left unchanged.",
        )
    written.undone = True
    before = call.session.get(ChangeRow, written.before) if written.before else None
    call.session.add(
        ChangeRow(
            name=written.name,
            type=written.type,
            values=before.values if before else [],
            ttl=before.ttl if before else 0,
            version=before.version if before else 0,
            key=before.key if before else None,
            live_at=call.now + call.settings.propagation_delay_s,
        )
    )
    call.record("undo", "route", written.id)
    restored = Restored(**name.model_dump(), record=_current_record(call.session, name))
    return UndoResponse[Restored](outcome="done", result=restored)


def get_record(call: Call, body: RecordName) -> Record:
    """The current record of a name."""
    current = _current_record(call.session, body)
    if current is None:
        raise missing(f"{body.type} record", body.name)
    return current


def list_records(call: Call, body: Paging) -> Page[Record]:
    """Current records, oldest version first."""
    after = _version(body.after) if body.after else 0
    rows = call.session.scalars(_current_records().where(ChangeRow.version > after).limit(body.limit + 1)).all()
    shown = [Record.model_validate(row) for row in rows[: body.limit]]
    return Page[Record](data=shown, next=shown[-1].id if len(rows) > body.limit else None)


def resolve(call: Call, body: RecordName) -> Resolved:
    """What resolvers currently return."""
    propagated = _changes(body).where(ChangeRow.live_at <= call.now).limit(1)
    row = call.session.scalar(propagated)
    return Resolved(name=body.name, type=body.type, values=row.values if row else [])


def tables(session: Session) -> DnsState:
    """The current records."""
    return DnsState(records=[Record.model_validate(row) for row in session.scalars(_current_records())])


def active_effects(session: Session) -> list[ActiveEffect]:
    """Current records written by a call; seeded records have no key and are no effect."""
    return [
        ActiveEffect(provider="dns", kind="route", id=row.id, key=row.key)
        for row in session.scalars(_current_records())
        if row.key is not None
    ]


def _changes(name: RecordName) -> Select[ChangeRow]:
    """The changes of a name, newest first."""
    matching = (ChangeRow.name == name.name, ChangeRow.type == name.type)
    return select(ChangeRow).where(*matching).order_by(ChangeRow.seq.desc())


def _last(session: Session, name: RecordName) -> ChangeRow | None:
    return session.scalar(_changes(name).limit(1))


def _current_record(session: Session, name: RecordName) -> Record | None:
    row = _last(session, name)
    return Record.model_validate(row) if row is not None and row.version else None


def _current_records() -> Select[ChangeRow]:
    """The last change of every name that has a record."""
    last = select(func.max(ChangeRow.seq)).group_by(ChangeRow.name, ChangeRow.type)
    return select(ChangeRow).where(ChangeRow.seq.in_(last), ChangeRow.version > 0).order_by(ChangeRow.version)


def _written(session: Session, undo: Undo) -> ChangeRow | None:
    """The original change that an undo refers to."""
    first = select(ChangeRow).where(ChangeRow.version == ChangeRow.seq)
    if undo.original_key is not None:
        return session.scalar(first.where(ChangeRow.key == undo.original_key))
    row = session.scalar(first.where(ChangeRow.seq == _version(undo.id or "")))
    if row is None:
        raise missing("record", undo.id or "")
    return row


def _version(record_id: str) -> int:
    """The version that a record's id names."""
    number = record_id.removeprefix("rec_")
    if not number.isdecimal() or len(number) > 18:  # noqa: PLR2004 - the largest integer of SQLite has 19 digits
        raise missing("record", record_id)
    return int(number)


PROVIDER = Provider(
    name="dns",
    operations=(
        effect("dns.register", Register, register),
        effect("dns.unregister", Undo, unregister, undoes=("dns.register",)),
        read("dns.get_record", RecordName, get_record),
        read("dns.list_records", Paging, list_records),
        read("dns.resolve", RecordName, resolve),
        read("dns.probe", ProbeRequest, probe),
    ),
    active_effects=active_effects,
)
