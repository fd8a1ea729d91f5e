"""A tenant's daily limit as a saga step: reserved before an order is charged, released when the order is undone.

No agent has this tool; the turn runs it. As a step, it is undone by rollback, recovery and revocation.
"""

from datetime import date

from pydantic import Field
from temporalio import activity

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.types import ID_PATTERN, Frozen, Limit, Money, ProbeAnswer, Probed, StepContext, Undone
from countermand.saga.policy.daily_limits import (
    LimitsInput,
    Reservation,
    ReservationState,
    find_reservation,
    release,
    reserve,
)
from countermand.tools.decorator import tool
from countermand.tools.options import Guarantees


class ReserveLimit(Frozen):
    """Count an order against its tenant's limit for a day (UTC)."""

    tenant: str = Field(pattern=ID_PATTERN)
    day: date
    price: Money
    limit: Limit


class LimitReserved(Frozen):
    """A reservation in effect."""

    price: Money


async def release_limit(call: StepContext, args: ReserveLimit, _result: LimitReserved | None) -> Undone:
    """Release the reservation."""
    start = LimitsInput(tenant=args.tenant, day=args.day)
    released = await release(activity.client(), start, call.step_key, task_queue=activity.info().task_queue)
    return Undone(effective=released is not None and released.place is ReservationState.HELD)


async def _find_reservation(call: StepContext, args: ReserveLimit) -> Probed[LimitReserved]:
    reservation = await find_reservation(activity.client(), args.tenant, args.day, call.step_key)
    if reservation is None or reservation.place is not ReservationState.HELD:
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, LimitReserved(price=args.price))


@tool(
    effect="compensable",
    undo=release_limit,
    probe=_find_reservation,
    guarantees=Guarantees(idempotent=True, rejects_late_calls=True),
    cost="free",
)
async def reserve_limit(call: StepContext, args: ReserveLimit) -> LimitReserved:
    """Count an order against its tenant's limit of the day."""
    start = LimitsInput(tenant=args.tenant, day=args.day)
    request = Reservation(key=call.key, price=args.price, limit=args.limit)
    reservation = await reserve(activity.client(), start, request, task_queue=activity.info().task_queue)
    if reservation.place is not ReservationState.HELD:
        raise ToolRefused(reservation.reason)
    return LimitReserved(price=args.price)
