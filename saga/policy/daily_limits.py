"""A tenant's daily limit as a saga step: reserved before a purchase, and released when that is undone.

Many sagas spend from one tenant's daily limit at once, so no saga can check it alone. Say the limit is 500 EUR, and two
sagas each want to charge 300 EUR. Each first runs the step ``reserve_limit``, which adds its price to the day's total
in the database (``saga/records/reservations.py``). The first gets its reservation, and the second is refused. If the
first saga is rolled back, recovered or revoked, its reservation is undone like any other step.

No agent has this tool; the guard runs it.
"""

from collections.abc import Generator
from contextlib import contextmanager
from datetime import timedelta
from typing import TYPE_CHECKING

from temporalio import activity, workflow

from countermand.saga.execution.executor import SagaExecutor
from countermand.saga.execution.step import SagaStep
from countermand.saga.model.activity_inputs import RESERVE_LIMIT
from countermand.saga.model.errors import (
    NO_ROOM,
    AuditError,
    DiskFull,
    NoDatabase,
    PolicyRefused,
    ToolRefused,
    ToolUnavailable,
)
from countermand.saga.model.exception_formatting import for_developer
from countermand.saga.model.policy import Limit, Money, ReserveLimit
from countermand.saga.model.reports import CompensationStatus
from countermand.saga.model.tool_options import UndoBy
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import (
    CallOutcome,
    EffectKind,
    FrozenModel,
    ProbeAnswer,
    ProbeResult,
    StepContext,
    UndoResult,
)
from countermand.saga.policy.calls import ValidatedCall
from countermand.saga.policy.limits import SpendingTracker, purchase_of

if TYPE_CHECKING:
    from countermand.saga.records.reservations import LimitReservation


class LimitReserved(FrozenModel):
    """A reservation in effect."""

    price: Money


@contextmanager
def _reservation_of(call: StepContext, args: ReserveLimit) -> Generator[LimitReservation]:
    """Yield a step's reservation, and raise the database's errors as those of a provider."""
    from countermand.saga.records.reservations import LimitReservation  # noqa: PLC0415 - SQLAlchemy is slow to import

    try:
        yield LimitReservation(activity.client(), call, args)
    except NoDatabase as error:
        raise ToolRefused(str(error)) from error
    except DiskFull as error:
        raise ToolUnavailable(for_developer(NO_ROOM, str(error))) from error
    except AuditError as error:
        raise ToolUnavailable("the database of the daily limits is not available") from error


async def release_limit(call: StepContext, args: ReserveLimit, _result: LimitReserved | None) -> UndoResult:
    """Release the reservation, unless its money may be spent."""
    # The executor sets ``spent`` if a purchase that the reservation covers could not be undone.
    if args.spent:
        return UndoResult(effective=False, detail="a purchase may remain, so it still counts against the limit")
    with _reservation_of(call, args) as reservation:
        return UndoResult(effective=await reservation.set_counted(counted=False))


async def _find_reservation(call: StepContext, args: ReserveLimit) -> ProbeResult[LimitReserved]:
    """The probe of ``reserve_limit``: whether the step's reservation is held."""
    with _reservation_of(call, args) as reservation:
        is_held = await reservation.is_counted()
    # With ``spent``, the undo keeps the reservation on purpose, so the probe must not report it as left behind.
    if args.spent or not is_held:
        return ProbeResult(ProbeAnswer.NOT_LANDED)
    return ProbeResult(ProbeAnswer.LANDED, LimitReserved(price=args.price))


async def _reserve(call: StepContext, args: ReserveLimit) -> LimitReserved:
    with _reservation_of(call, args) as reservation:
        refusal = await reservation.take(activity.info().started_time.date())
    if refusal:
        raise ToolRefused(refusal)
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
    # No refund waits for the database. The release itself still waits for its purchase: see ``waiting_undos``.
    independent_undo=True,
    # The database counts a key only once, and refuses a reservation that arrives after its release.
    idempotent=True,
    undo_by=UndoBy.FENCED_KEY,
    # Reservations are written one at a time, so those of a burst wait for each other.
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
        original = self._spending.original_of(call)

        for reservation, steps in reversed(self._covered.items()):
            if original in steps:
                return reservation
            if is_already_counted and any(expense.purchase == purchase for expense in self._spending.expenses(steps)):
                # A delivery shares its payment's reservation. It must wait for that reservation too, which may still
                # be refused if the two calls run in parallel.
                return reservation
            if reservation.args == args and self._is_unused(reservation):
                # For example, a card was declined, and the same amount is now charged to another card.
                return reservation
        if is_already_counted:
            # An earlier saga of the same run has made the payment, and holds its reservation.
            return None
        return self._saga.register(reserve_limit, args, rule="limit.day")

    def assign(self, reservation: SagaStep, step: SagaStep) -> None:
        """Record that a reservation covers a step."""
        self._covered.setdefault(reservation, []).append(step)
        step.link_to_reservation(reservation)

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
        is_held = reservation.outcome is CallOutcome.DONE and reservation.record.compensation is CompensationStatus.NONE
        if not is_held:
            return False
        # A duplicate step reuses an earlier call's result (``once_per``), so it buys nothing.
        return all(
            step.outcome is CallOutcome.REFUSED or step.once_per.is_duplicate for step in self._covered[reservation]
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
