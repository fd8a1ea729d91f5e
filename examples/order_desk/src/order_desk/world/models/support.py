"""Models of the support provider."""

from typing import Annotated, Literal

from pydantic import StringConstraints

from order_desk.world.models.common import Reference, WireModel

Frequency = Literal["hourly", "daily", "weekly"]
Subject = Annotated[str, StringConstraints(min_length=1, max_length=200)]


class NewTicket(WireModel):
    """Open a ticket. Its ``reference`` need not be unique."""

    cluster_id: str
    subject: Subject
    reference: Reference = ""


class TicketSearch(WireModel):
    """Search for open tickets."""

    reference: Reference


class Ticket(NewTicket):
    """A support ticket."""

    id: str
    status: Literal["open", "withdrawn"]


class Tickets(WireModel):
    """The tickets that a search has found, newest first."""

    data: list[Ticket]


class BackupSchedule(WireModel):
    """How often a cluster is backed up."""

    cluster_id: str
    frequency: Frequency


class SupportState(WireModel):
    """All tickets, and by cluster the backup schedules that differ from the default."""

    tickets: list[Ticket]
    backups: dict[str, Frequency]
