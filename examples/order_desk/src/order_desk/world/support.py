"""Support provider: tickets and backup schedules. It has no idempotency keys: a repeated request acts again."""

from sqlalchemy import func, select
from sqlalchemy.orm import Mapped, Session, mapped_column

from order_desk.world.cloud import ClusterRow
from order_desk.world.database import Base
from order_desk.world.errors import missing
from order_desk.world.ledger import ActiveEffect
from order_desk.world.models.common import ById
from order_desk.world.models.support import (
    BackupSchedule,
    Frequency,
    NewTicket,
    SupportState,
    Ticket,
    Tickets,
    TicketSearch,
)
from order_desk.world.operations import Call, Provider, by_id, effect, read

_DEFAULT_FREQUENCY = "weekly"


class TicketRow(Base, kw_only=True):
    """A support ticket."""

    __tablename__ = "tickets"

    seq: Mapped[int] = mapped_column(primary_key=True)
    id: Mapped[str] = mapped_column(unique=True)
    cluster_id: Mapped[str]
    subject: Mapped[str]
    reference: Mapped[str]
    status: Mapped[str]


class BackupRow(Base, kw_only=True):
    """The backup schedule of a cluster, once it has been set."""

    __tablename__ = "backup_schedules"

    cluster_id: Mapped[str] = mapped_column(primary_key=True)
    frequency: Mapped[Frequency]


def open_ticket(call: Call, body: NewTicket) -> Ticket:
    """Open a ticket about a cluster."""
    by_id(call, ClusterRow, "cluster", body.cluster_id)
    seq = 1 + (call.session.scalar(select(func.max(TicketRow.seq))) or 0)
    row = TicketRow(seq=seq, id=f"tic_{seq}", status="open", **body.model_dump())
    call.session.add(row)
    call.record("do", "ticket", row.id)
    return Ticket.model_validate(row)


def withdraw_ticket(call: Call, body: ById) -> Ticket:
    """Withdraw a ticket, unless it is withdrawn already."""
    row = call.session.scalar(select(TicketRow).filter_by(id=body.id))
    if row is None:
        raise missing("ticket", body.id)
    if row.status == "open":
        row.status = "withdrawn"
        call.record("undo", "ticket", row.id)
    return Ticket.model_validate(row)


def search_tickets(call: Call, body: TicketSearch) -> Tickets:
    """The open tickets with a reference."""
    matching = select(TicketRow).filter_by(status="open", **body.model_dump()).order_by(TicketRow.seq.desc())
    return Tickets(data=[Ticket.model_validate(row) for row in call.session.scalars(matching)])


def get_backups(call: Call, body: ById) -> BackupSchedule:
    """The backup schedule of a cluster."""
    cluster = by_id(call, ClusterRow, "cluster", body.id)
    row = call.session.get(BackupRow, cluster.id)
    return BackupSchedule(cluster_id=cluster.id, frequency=row.frequency if row else _DEFAULT_FREQUENCY)


def set_backups(call: Call, body: BackupSchedule) -> BackupSchedule:
    """Overwrite a backup schedule. The provider does not remember the previous one."""
    by_id(call, ClusterRow, "cluster", body.cluster_id)
    call.session.merge(BackupRow(**body.model_dump()))
    call.record("do", "backups", body.cluster_id)
    return body


def tables(session: Session) -> SupportState:
    """All of the provider's tables."""
    tickets = session.scalars(select(TicketRow).order_by(TicketRow.seq))
    changed = session.scalars(select(BackupRow).where(BackupRow.frequency != _DEFAULT_FREQUENCY))
    return SupportState(
        tickets=[Ticket.model_validate(row) for row in tickets],
        backups={row.cluster_id: row.frequency for row in changed},
    )


def active_effects(session: Session) -> list[ActiveEffect]:
    """Open tickets, and backup schedules that differ from the default."""
    state = tables(session)
    effects = [("ticket", ticket.id) for ticket in state.tickets if ticket.status == "open"]
    effects += [("backups", f"{cluster_id}/{frequency}") for cluster_id, frequency in state.backups.items()]
    return [ActiveEffect(provider="support", kind=kind, id=identity, key="") for kind, identity in effects]


PROVIDER = Provider(
    name="support",
    operations=(
        effect("support.open_ticket", NewTicket, open_ticket, keyed=False),
        effect("support.withdraw_ticket", ById, withdraw_ticket, undoes=("support.open_ticket",), keyed=False),
        read("support.search_tickets", TicketSearch, search_tickets),
        effect("support.set_backups", BackupSchedule, set_backups, keyed=False),
        read("support.get_backups", ById, get_backups),
    ),
    active_effects=active_effects,
)
