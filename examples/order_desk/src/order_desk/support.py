"""After-sales tools. Their provider takes no idempotency keys, so a call is sent only once.

If its answer is lost, the saga looks at the provider: a probe searches for the ticket, and the schedule is read again.
"""

from datetime import timedelta
from typing import Annotated

from langchain_core.tools import tool
from pydantic import Field

from countermand import Call, FrozenModel, StepContext, compensable, restorable
from order_desk import client
from order_desk.fields import Identifier
from order_desk.world.models import support as wire
from order_desk.world.models.common import ById

ClusterId = Annotated[Identifier, Field(description="The cluster's id, as returned by provision_cluster.")]

_LANDS_WITHIN = timedelta(seconds=10)


class Ticket(FrozenModel):
    """An open support ticket."""

    ticket_id: Identifier
    subject: str


async def withdraw_ticket(call: Call[Ticket]) -> None:
    """Withdraw the ticket."""
    await client.post("support.withdraw_ticket", wire.Ticket, ById(id=call.result.ticket_id))


async def _find_ticket(call: Call) -> Ticket | None:
    # A search by the subject could find a ticket that somebody else has opened.
    found = await client.read("support.search_tickets", wire.Tickets, reference=call.key)
    return Ticket(ticket_id=found.data[0].id, subject=call.args["subject"]) if found.data else None


@compensable(
    undo=withdraw_ticket,
    undo_by="id",
    success=client.has_answered,
    probe=_find_ticket,
    probe_by="key",
    lands_within=_LANDS_WITHIN,
    price="free",
    timeout=client.ATTEMPT_TIMEOUT,
    summary="support ticket ({subject})",
    ids={"cluster_id": "cluster"},
)
@tool
async def open_ticket(
    cluster_id: ClusterId,
    subject: Annotated[wire.Subject, Field(description="The problem, in one line.")],
    call: StepContext,
) -> Ticket:
    """Open a support ticket about the cluster of an order that was placed."""
    # The reference is only a label for the probe: a second request with it would open a second ticket.
    request = wire.NewTicket(cluster_id=cluster_id, subject=subject, reference=call.key)
    made = await client.post("support.open_ticket", wire.Ticket, request)
    return Ticket(ticket_id=made.id, subject=subject)


async def _read_schedule(call: Call) -> dict[str, wire.Frequency]:
    schedule = await client.read("support.get_backups", wire.BackupSchedule, id=call.args["cluster_id"])
    return {"frequency": schedule.frequency}


async def _write_schedule(cluster_id: str, value: dict[str, wire.Frequency]) -> wire.BackupSchedule:
    request = wire.BackupSchedule(cluster_id=cluster_id, frequency=value["frequency"])
    return await client.post("support.set_backups", wire.BackupSchedule, request)


@restorable(
    read=_read_schedule,
    write=lambda call: _write_schedule(call.args["cluster_id"], call.value),
    sets=lambda call: {"frequency": call.args["frequency"]},
    locks="backups:{args.cluster_id}",
    lands_within=_LANDS_WITHIN,
    price="free",
    timeout=client.ATTEMPT_TIMEOUT,
    summary="backup schedule ({frequency})",
    ids={"cluster_id": "cluster"},
)
@tool
async def schedule_backups(
    cluster_id: ClusterId, frequency: Annotated[wire.Frequency, Field(description="How often it is backed up.")]
) -> wire.BackupSchedule:
    """Change how often the cluster of an order that was placed is backed up. Free of charge."""
    return await _write_schedule(cluster_id, {"frequency": frequency})
