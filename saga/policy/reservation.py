"""A tenant's daily limit as a saga step: reserved before a purchase, released when that is undone.

No agent has this tool; the guard runs it. As a step, it is undone by rollback, recovery and revocation.
"""

from datetime import date

from temporalio import activity, workflow

from countermand.saga.execution.executor import Executor
from countermand.saga.execution.step import Step
from countermand.saga.model.errors import PolicyRefused, ToolRefused
from countermand.saga.model.money import Limit, Money
from countermand.saga.model.reports import Compensation
from countermand.saga.model.tool import Tool
from countermand.saga.model.types import Effect, Frozen, Outcome, ProbeAnswer, Probed, StepContext, Undone
from countermand.saga.policy.calls import Call
from countermand.saga.policy.daily_limits import (
    LimitsInput,
    Reservation,
    ReservationState,
    find_reservation,
    release,
    reserve,
)
from countermand.saga.policy.limits import Spending, purchase_of


class ReserveLimit(Frozen):
    """Count a purchase against its tenant's limit for a day (UTC)."""

    day: date
    price: Money
    limit: Limit


class LimitReserved(Frozen):
    """A reservation in effect."""

    price: Money


async def release_limit(call: StepContext, args: ReserveLimit, _result: LimitReserved | None) -> Undone:
    """Release the reservation."""
    start = LimitsInput(tenant=call.principal.tenant, day=args.day)
    released = await release(activity.client(), start, call.step_key, task_queue=activity.info().task_queue)
    return Undone(effective=released is not None and released.place is ReservationState.HELD)


async def _find_reservation(call: StepContext, args: ReserveLimit) -> Probed[LimitReserved]:
    reservation = await find_reservation(activity.client(), call.principal.tenant, args.day, call.step_key)
    if reservation is None or reservation.place is not ReservationState.HELD:
        return Probed(ProbeAnswer.NOT_LANDED)
    return Probed(ProbeAnswer.LANDED, LimitReserved(price=args.price))


async def _reserve(call: StepContext, args: ReserveLimit) -> LimitReserved:
    start = LimitsInput(tenant=call.principal.tenant, day=args.day)
    request = Reservation(key=call.key, price=args.price, limit=args.limit)
    reservation = await reserve(activity.client(), start, request, task_queue=activity.info().task_queue)
    if reservation.place is not ReservationState.HELD:
        raise ToolRefused(reservation.reason)
    return LimitReserved(price=args.price)


reserve_limit = Tool(
    name="reserve_limit",
    description="Count a purchase against its tenant's limit of the day.",
    effect=Effect.COMPENSABLE,
    args=ReserveLimit,
    result=LimitReserved,
    forward=_reserve,
    undo=release_limit,
    undo_name="release_limit",
    probe=_find_reservation,
    idempotent=True,
    undoes_by_key=True,
    rejects_late_calls=True,
)


class Reservations:
    """The steps with which one saga counts its purchases against its tenant's daily limit."""

    def __init__(self, saga: Executor, limit: Limit, spending: Spending) -> None:
        self._saga, self._limit, self._spending = saga, limit, spending
        self._covered: dict[Step, list[Step]] = {}

    def reservation_for(self, call: Call) -> Step | None:
        """The step that has to succeed before a call may run; registers one if no earlier one covers the call."""
        if call.price is None or not self._limit.is_set:
            return None
        args = ReserveLimit(day=workflow.now().date(), price=call.price, limit=self._limit).model_dump(mode="json")
        counted, purchase = not self._spending.adds_cost(call, call.price), purchase_of(call.tool, call.args)
        for reservation, steps in reversed(self._covered.items()):
            if counted and any(expense.purchase == purchase for expense in self._spending.expenses(steps)):
                # It may still be refused, if that call of the same purchase runs in parallel.
                return reservation
            if reservation.args == args and self._is_unused(reservation):
                return reservation
        return self._saga.register(reserve_limit, args, rule="limit.day")

    def assign(self, reservation: Step, step: Step) -> None:
        """Note that a reservation covers a step."""
        self._covered.setdefault(reservation, []).append(step)

    async def release_unused(self) -> None:
        """Give back what was reserved for calls that were refused, for example because a card was declined."""
        while reservation := next(filter(self._is_unused, self._covered), None):
            del self._covered[reservation]
            await self._saga.discard(reservation)

    def _is_unused(self, reservation: Step) -> bool:
        held = reservation.outcome is Outcome.DONE and reservation.compensation is Compensation.NONE
        return held and all(step.outcome is Outcome.REFUSED or step.repeated for step in self._covered[reservation])

    async def take(self, reservation: Step) -> None:
        """Run a reservation, unless it has run. Raises ``PolicyRefused`` if the limit is reached."""
        await self.release_unused()
        self._saga.launch(reservation)
        try:
            await self._saga.finish(reservation)
        except ToolRefused as error:
            raise PolicyRefused("limit.day", str(error).removeprefix(f"{reserve_limit.name}: ")) from error
