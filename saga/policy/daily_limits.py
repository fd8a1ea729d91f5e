"""A tenant's day: one workflow holds a reservation for every purchase of all sagas, and counts what model calls use."""

from collections import Counter
from collections.abc import Iterable
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from operator import not_
from typing import Self

from pydantic import Field
from temporalio import workflow
from temporalio.client import Client, WorkflowHandle

from countermand.saga.history.requests import if_found
from countermand.saga.model.money import Limit, Money
from countermand.saga.model.types import ID_PATTERN, Frozen
from countermand.saga.model.workflow_ids import LIMITS
from countermand.saga.policy.model_budgets import Used

GRACE_PERIOD = timedelta(days=2)
"""How long after its end a day still accepts reservations, of late approvals, and releases."""

KEPT_BY_KEY = 2_000
"""How many reservations a day carries into its next run, in one payload. Older ones are summed, and stay counted."""


class ReservationState(StrEnum):
    """The state of a reservation. ``released`` is final: a late reservation with the same key is refused."""

    HELD = "held"
    FULL = "full"
    RELEASED = "released"


class Reservation(Frozen):
    """A request to count one purchase against the limit. ``key`` is the step's, so a retry does not count twice."""

    key: str
    price: Money
    limit: Limit


class ReservationResult(Frozen):
    """The result of a reservation. ``reason`` is shown to the user."""

    key: str
    place: ReservationState
    price: Money | None = None
    reason: str = ""


class ModelUse(Frozen):
    """What one model call used. ``key`` identifies the call, so a retry does not count twice."""

    key: str
    used: Used


class LimitsInput(Frozen):
    """The tenant's day, and what is counted so far.

    Attributes:
        summed: How many purchases are no longer kept by their keys.
        summed_amounts: What these have cost, by currency.
    """

    tenant: str = Field(pattern=ID_PATTERN)
    day: date
    reserved: tuple[ReservationResult, ...] = ()
    used: Used = Field(default=Used(), exclude_if=lambda used: used == Used())
    summed: int = Field(default=0, exclude_if=not_)
    summed_amounts: dict[str, int] = Field(default={}, exclude_if=not_)

    def carrying(self, reserved: Iterable[ReservationResult], used: Used) -> Self:
        """The input of the day's next run."""
        known = [entry for entry in reserved if entry.place is not ReservationState.FULL]
        prices = [entry.price for entry in known[:-KEPT_BY_KEY] if entry.price]
        amounts = Counter(self.summed_amounts)
        for price in prices:
            amounts[price.currency] += price.amount
        summed = {"summed": self.summed + len(prices), "summed_amounts": {**amounts}}
        return self.model_copy(update={"reserved": (*known[-KEPT_BY_KEY:],), "used": used, **summed})


@workflow.defn(name="LimitsWorkflow")
class LimitsWorkflow:
    """One tenant's day. Handles reservations and releases one at a time, in order of arrival."""

    @workflow.init
    def __init__(self, start: LimitsInput) -> None:
        self._start = start
        self._reserved = {entry.key: entry for entry in start.reserved}
        self._used = start.used
        # Of this run only, so that the state stays small: a call whose retry reaches the next run counts twice.
        self._counted: set[str] = set()
        self._closes = datetime.combine(start.day, time(), UTC) + timedelta(days=1) + GRACE_PERIOD

    @workflow.run
    async def run(self, start: LimitsInput) -> None:
        """Run until ``GRACE_PERIOD`` after the end of the day."""
        try:
            await workflow.wait_condition(
                workflow.info().is_continue_as_new_suggested, timeout=max(timedelta(), self._closes - workflow.now())
            )
        except TimeoutError:
            return
        workflow.continue_as_new(start.carrying(self._reserved.values(), self._used))

    @workflow.signal(name="countermand.reserve")
    def reserve(self, wanted: Reservation) -> None:
        """Reserve, if the limit allows it."""
        if wanted.key in self._reserved:
            return
        reason = self._refusal(wanted)
        place = ReservationState.FULL if reason else ReservationState.HELD
        self._reserved[wanted.key] = ReservationResult(key=wanted.key, place=place, price=wanted.price, reason=reason)

    @workflow.signal(name="countermand.release")
    def release(self, key: str) -> None:
        """Release a reservation. One with the same key that arrives later is refused."""
        self._reserved[key] = ReservationResult(key=key, place=ReservationState.RELEASED, reason="its saga was undone")

    @workflow.query(name="countermand.reserved")
    def reserved(self, key: str) -> ReservationResult | None:
        """The result of a reservation, or None."""
        return self._reserved.get(key)

    @workflow.query(name="countermand.held")
    def held(self) -> tuple[ReservationResult, ...]:
        """The reservations that count against the limit, and are kept by their keys."""
        return tuple(entry for entry in self._reserved.values() if entry.place is ReservationState.HELD)

    @workflow.signal(name="countermand.count_model_use")
    def count_model_use(self, call: ModelUse) -> None:
        """Count a model call."""
        if call.key not in self._counted:
            self._counted.add(call.key)
            self._used = self._used.plus(call.used)

    @workflow.signal(name="countermand.restart_model_use")
    def restart_model_use(self, _reason: str) -> None:
        """Count model calls from zero again: a person has allowed the budget once more."""
        self._used = Used()

    @workflow.query(name="countermand.model_use")
    def model_use(self) -> Used:
        """What model calls have used."""
        return self._used

    def _refusal(self, wanted: Reservation) -> str:
        """Why the limit does not allow the purchase; empty if it does."""
        held = self.held()
        count, money, day = wanted.limit.count, wanted.limit.money, self._start.day.isoformat()
        if workflow.now() >= self._closes:
            # Its reservations may be gone by now. An approval can come this late.
            return f"the limit of {day}, which this purchase counts against, is closed: try again"
        if count is not None and self._start.summed + len(held) >= count:
            return f"the limit of {count} purchases on {day} is reached; it resets at midnight UTC"
        if money is None:
            return ""
        if wanted.price.currency != money.currency:
            return f"the daily limit of {money} can't be applied to a price of {wanted.price}: the currencies differ"
        spent = sum(entry.price.amount for entry in held if entry.price and entry.price.currency == money.currency)
        spent += self._start.summed_amounts.get(money.currency, 0)
        if spent + wanted.price.amount > money.amount:
            left = Money(amount=max(0, money.amount - spent), currency=money.currency)
            return f"the limit of {money} on {day} leaves {left}, and this costs {wanted.price}"
        return ""


async def reserve(client: Client, start: LimitsInput, wanted: Reservation, *, task_queue: str) -> ReservationResult:
    """Reserve in a tenant's day. Repeating a key returns its first result."""
    handle = await _signal(client, start, "countermand.reserve", wanted, task_queue=task_queue)
    # A query sees every signal sent before it.
    result = await handle.query(LimitsWorkflow.reserved, wanted.key)
    if result is None:
        raise LookupError(f"reservation {wanted.key}: the limits workflow has not processed it")
    return result


async def find_reservation(client: Client, tenant: str, day: date, key: str) -> ReservationResult | None:
    """The result of a reservation, or None if there is none."""
    handle = client.get_workflow_handle_for(LimitsWorkflow.run, _workflow_id(tenant, day))
    return await if_found(handle.query(LimitsWorkflow.reserved, key))


async def release(client: Client, start: LimitsInput, key: str, *, task_queue: str) -> ReservationResult | None:
    """Release a reservation, and return its result from before."""
    before = await find_reservation(client, start.tenant, start.day, key)
    await _signal(client, start, "countermand.release", key, task_queue=task_queue)
    return before


async def count_model_use(client: Client, start: LimitsInput, call: ModelUse, *, task_queue: str) -> Used:
    """Count a model call in a tenant's day, and return what all have used."""
    handle = await _signal(client, start, "countermand.count_model_use", call, task_queue=task_queue)
    return await handle.query(LimitsWorkflow.model_use)


async def restart_model_use(client: Client, start: LimitsInput, *, task_queue: str) -> None:
    """Count a tenant's model calls of a day from zero again."""
    await _signal(client, start, "countermand.restart_model_use", "approved", task_queue=task_queue)


async def _signal(
    client: Client, start: LimitsInput, name: str, *args: Frozen | str, task_queue: str
) -> WorkflowHandle[LimitsWorkflow, None]:
    """Send a signal to a tenant's day, starting its workflow if needed."""
    return await client.start_workflow(
        LimitsWorkflow.run,
        start,
        id=_workflow_id(start.tenant, start.day),
        task_queue=task_queue,
        start_signal=name,
        start_signal_args=args,
    )


def _workflow_id(tenant: str, day: date) -> str:
    return f"{LIMITS}{tenant}/{day.isoformat()}"
