"""Daily limits: one workflow per tenant and day holds the reservations of all purchases.

Many sagas spend from one tenant's daily limit at once, so no saga can check it alone. Say the limit is 500 EUR, and two
sagas each want to charge 300 EUR. Each first runs the step ``reserve_limit``, which sends its price to the tenant's
``LimitsWorkflow``. That workflow handles one request at a time: it holds the first reservation, and refuses the second.
If the first saga is rolled back, its reservation is undone like any other step, and the 300 EUR are free again.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from datetime import UTC, date, datetime, time, timedelta
from enum import StrEnum
from operator import not_
from typing import Self

from pydantic import Field
from temporalio import activity, workflow
from temporalio.client import Client, WithStartWorkflowOperation
from temporalio.common import WorkflowIDConflictPolicy

from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.step import SagaStep
from countermand.saga.history.temporal_queries import if_found, update_shared
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import PolicyRefused, ToolRefused
from countermand.saga.model.ids import LIMITS
from countermand.saga.model.policy import Limit, Money
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    ID_PATTERN,
    CallOutcome,
    EffectKind,
    FrozenModel,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)
from countermand.saga.model.workflow_helpers import wait_until
from countermand.saga.policy.calls import ValidatedCall
from countermand.saga.policy.limits import SpendingTracker, purchase_of

GRACE_PERIOD = timedelta(days=2)
"""How long after its end a day still accepts releases, and the reservations of calls that were approved late."""

KEPT_BY_KEY = 2_000
"""How many reservations a day carries into its next run, in one payload. Older reservations stay counted as totals."""


class ReservationState(StrEnum):
    """The state of a reservation. ``released`` is final: a late reservation with the same key is refused."""

    HELD = "held"
    FULL = "full"
    RELEASED = "released"


class ReservationRequest(FrozenModel):
    """A request to count one purchase against the limit. ``key`` is the step's, so a retry does not count twice."""

    key: str
    price: Money
    limit: Limit


class ReservationResult(FrozenModel):
    """The result of a reservation. ``reason`` is shown to the user."""

    key: str
    place: ReservationState
    price: Money | None = None
    reason: str = ""


class LimitsInput(FrozenModel):
    """The input of ``LimitsWorkflow``: the tenant, the day, and what is counted so far.

    Attributes:
        summed: How many purchases are no longer kept by their keys.
        summed_amounts: What those purchases have cost, by currency.
    """

    tenant: str = Field(pattern=ID_PATTERN)
    day: date
    reserved: tuple[ReservationResult, ...] = ()
    summed: int = Field(default=0, exclude_if=not_)
    summed_amounts: dict[str, int] = Field(default={}, exclude_if=not_)

    def carrying(self, reserved: Iterable[ReservationResult]) -> Self:
        """Return the input for continue-as-new. Reservations beyond the newest ``KEPT_BY_KEY`` are kept as totals."""
        # A reservation that was refused counts for nothing, so it is dropped.
        entries = [entry for entry in reserved if entry.place is not ReservationState.FULL]
        older = entries[:-KEPT_BY_KEY]
        newest = entries[-KEPT_BY_KEY:]

        summed = self.summed
        amounts = Counter(self.summed_amounts)
        for entry in older:
            # A released reservation has no price.
            if entry.price:
                summed += 1
                amounts[entry.price.currency] += entry.price.amount

        changes = {"reserved": tuple(newest), "summed": summed, "summed_amounts": dict(amounts)}
        return self.model_copy(update=changes)


@workflow.defn(name="LimitsWorkflow")
class LimitsWorkflow:
    """Keeps one tenant's limits for one day. Handles reservations and releases in order of arrival."""

    @workflow.init
    def __init__(self, start: LimitsInput) -> None:
        self._start = start
        self._reserved = {entry.key: entry for entry in start.reserved}
        self._closes = datetime.combine(start.day, time(), UTC) + timedelta(days=1) + GRACE_PERIOD

    @workflow.run
    async def run(self, start: LimitsInput) -> None:
        """Run until ``GRACE_PERIOD`` after the end of the day."""
        time_left = self._closes - workflow.now()
        history_is_long = await wait_until(workflow.info().is_continue_as_new_suggested, within=time_left)
        if history_is_long:
            workflow.continue_as_new(start.carrying(self._reserved.values()))

    @workflow.update(name="countermand.reserve")
    def reserve(self, wanted: ReservationRequest) -> ReservationResult:
        """Reserve, if the limit allows it. A key that is repeated gets its first result."""
        if wanted.key in self._reserved:
            return self._reserved[wanted.key]
        reason = self._refusal(wanted)
        place = ReservationState.FULL if reason else ReservationState.HELD
        self._reserved[wanted.key] = ReservationResult(key=wanted.key, place=place, price=wanted.price, reason=reason)
        return self._reserved[wanted.key]

    @workflow.update(name="countermand.release")
    def release(self, key: str) -> ReservationResult | None:
        """Release a reservation, and return its result from before.

        The key is marked as released even if it is unknown, so a reservation that arrives after its undo is refused.
        """
        before = self._reserved.get(key)
        self._reserved[key] = ReservationResult(key=key, place=ReservationState.RELEASED, reason="its saga was undone")
        return before

    @workflow.query(name="countermand.reserved")
    def reserved(self, key: str) -> ReservationResult | None:
        """The result of a reservation, or None."""
        return self._reserved.get(key)

    @workflow.query(name="countermand.held")
    def held(self) -> tuple[ReservationResult, ...]:
        """The reservations that count against the limit, and are kept by their keys."""
        return tuple(entry for entry in self._reserved.values() if entry.place is ReservationState.HELD)

    def _refusal(self, wanted: ReservationRequest) -> str:
        """Why the limit does not allow the purchase; empty if it does."""
        held = self.held()
        day = self._start.day.isoformat()
        if workflow.now() >= self._closes:
            # An approval can come this late. The day's workflow may have ended, and its reservations with it.
            return f"the limit of {day}, which this purchase counts against, is closed: try again"

        count = wanted.limit.count
        if count is not None and self._start.summed + len(held) >= count:
            return f"the limit of {count} purchases on {day} is reached; it resets at midnight UTC"

        money = wanted.limit.money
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


async def reserve(
    client: Client, start: LimitsInput, wanted: ReservationRequest, *, task_queue: str
) -> ReservationResult:
    """Reserve a purchase against a tenant's daily limit. Repeating a key returns its first result."""
    return await update_shared(client, _starting(start, task_queue), LimitsWorkflow.reserve, wanted)


async def find_reservation(client: Client, tenant: str, day: date, key: str) -> ReservationResult | None:
    """The result of a reservation, or None if there is none."""
    handle = client.get_workflow_handle_for(LimitsWorkflow.run, _workflow_id(tenant, day))
    return await if_found(handle.query(LimitsWorkflow.reserved, key))


async def release(client: Client, start: LimitsInput, key: str, *, task_queue: str) -> ReservationResult | None:
    """Release a reservation, and return its result from before."""
    return await update_shared(client, _starting(start, task_queue), LimitsWorkflow.release, key)


def _starting(start: LimitsInput, task_queue: str) -> Callable[[], WithStartWorkflowOperation[LimitsWorkflow, None]]:
    """Return a factory of the operation that starts the day's workflow, unless that workflow is running."""
    return lambda: WithStartWorkflowOperation(
        LimitsWorkflow.run,
        start,
        id=_workflow_id(start.tenant, start.day),
        task_queue=task_queue,
        id_conflict_policy=WorkflowIDConflictPolicy.USE_EXISTING,
    )


def _workflow_id(tenant: str, day: date) -> str:
    return f"{LIMITS}{tenant}/{day.isoformat()}"


# A tenant's daily limit as a saga step: reserved before a purchase, released when that is undone.
#
# No agent has this tool; the guard runs it. As a step, it is undone by rollback, recovery and revocation.


class ReserveLimit(FrozenModel):
    """Count a purchase against its tenant's limit for a day (UTC). The undo gets ``spent`` if the purchase remains."""

    day: date
    price: Money
    limit: Limit
    spent: bool = Field(default=False, exclude_if=not_)


class LimitReserved(FrozenModel):
    """A reservation in effect."""

    price: Money


async def release_limit(call: StepContext, args: ReserveLimit, _result: LimitReserved | None) -> UndoResult:
    """Release the reservation, unless its money may be spent."""
    # The executor sets ``spent`` if a later purchase of the saga could not be undone.
    if args.spent:
        return UndoResult(effective=False, detail="a purchase may remain, so it still counts against the limit")
    start = LimitsInput(tenant=call.principal.tenant, day=args.day)
    released = await release(activity.client(), start, call.step_key, task_queue=activity.info().task_queue)
    return UndoResult(effective=released is not None and released.place is ReservationState.HELD)


async def _find_reservation(call: StepContext, args: ReserveLimit) -> ProbeResult[LimitReserved]:
    """The probe of ``reserve_limit``: whether the step's reservation is held."""
    reservation = await find_reservation(activity.client(), call.principal.tenant, args.day, call.step_key)
    is_held = reservation is not None and reservation.place is ReservationState.HELD
    # With ``spent``, the undo keeps the reservation on purpose, so the probe must not report it as left behind.
    if args.spent or not is_held:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    return ProbeResult(ProbeAnswer.LANDED, LimitReserved(price=args.price))


async def _reserve(call: StepContext, args: ReserveLimit) -> LimitReserved:
    start = LimitsInput(tenant=call.principal.tenant, day=args.day)
    request = ReservationRequest(key=call.key, price=args.price, limit=args.limit)
    reservation = await reserve(activity.client(), start, request, task_queue=activity.info().task_queue)
    # The limit has refused it; or this attempt is late, and the step's undo has released its key already.
    if reservation.place is not ReservationState.HELD:
        raise ToolRefused(reservation.reason)
    return LimitReserved(price=args.price)


reserve_limit = ToolSpec(
    name=RESERVE_LIMIT,
    description="Count a purchase against its tenant's limit of the day.",
    effect=EffectKind.COMPENSABLE,
    args=ReserveLimit,
    result=LimitReserved,
    forward=_reserve,
    undo=release_limit,
    undo_name="release_limit",
    probe=_find_reservation,
    undoes_by_key=True,
    # The day's workflow counts a key only once, and refuses a reservation that arrives after its release.
    idempotent=True,
    rejects_late_calls=True,
    # All purchases of a tenant share one workflow, so a burst has to wait for it.
    declared_timeout=timedelta(minutes=1),
)


class DailyLimitReservations:
    """The steps with which one saga counts its purchases against its tenant's daily limit."""

    def __init__(self, saga: SagaExecutor, limit: Limit, spending: SpendingTracker) -> None:
        self._saga = saga
        self._limit = limit
        self._spending = spending
        # Each reservation, with the steps whose price it covers.
        self._covered: dict[SagaStep, list[SagaStep]] = {}

    def reservation_for(self, call: ValidatedCall) -> SagaStep | None:
        """Return the reservation step that covers a call, registering one if needed; None if no daily limit applies."""
        if call.price is None or not self._limit.is_set:
            return None
        args = ReserveLimit(day=workflow.now().date(), price=call.price, limit=self._limit).model_dump(mode="json")
        is_already_counted = not self._spending.adds_cost(call, call.price)
        purchase = purchase_of(call.tool, call.args)

        for reservation, steps in reversed(self._covered.items()):
            if is_already_counted and any(expense.purchase == purchase for expense in self._spending.expenses(steps)):
                # A delivery shares its payment's reservation. It must wait for that reservation too, which may still
                # be refused if the two calls run in parallel.
                return reservation
            if reservation.args == args and self._is_unused(reservation):
                # For example, a card was declined, and the same amount is now charged to another card.
                return reservation
        return self._saga.register(reserve_limit, args, rule="limit.day")

    def assign(self, reservation: SagaStep, step: SagaStep) -> None:
        """Record that a reservation covers a step."""
        self._covered.setdefault(reservation, []).append(step)

    async def release_unused(self) -> None:
        """Release what was reserved for calls that were refused, for example because a card was declined."""
        # The search starts over each time, because parallel calls may change the reservations during the wait.
        while reservation := self._first_unused():
            del self._covered[reservation]
            await self._saga.discard(reservation)

    def _first_unused(self) -> SagaStep | None:
        return next(filter(self._is_unused, self._covered), None)

    def _is_unused(self, reservation: SagaStep) -> bool:
        """Whether a reservation is held, although none of the calls that it covers has spent anything, or will."""
        is_held = reservation.forward.outcome is CallOutcome.DONE and reservation.undo.status is CompensationStatus.NONE
        if not is_held:
            return False
        # A duplicate step reuses an earlier call's result (``once_per``), so it buys nothing.
        return all(
            step.forward.outcome is CallOutcome.REFUSED or step.once_per.is_duplicate
            for step in self._covered[reservation]
        )

    async def take(self, reservation: SagaStep) -> None:
        """Run a reservation, unless it has run. Raises ``PolicyRefused`` if the limit is reached."""
        # The saga's own unused reservations might otherwise fill the limit.
        await self.release_unused()
        self._saga.launch(reservation)
        try:
            await self._saga.finish(reservation)
        except ToolRefused as error:
            # The model has not called this internal tool, so the reason does not name it.
            reason = str(error).removeprefix(f"{reserve_limit.name}: ")
            raise PolicyRefused("limit.day", reason) from error
