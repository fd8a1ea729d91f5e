"""What has become of a saga's money. Only a tool that declares ``money=`` moves any.

=========  =====================================================================================================
taken      what its captures have charged, also if that was returned since
held       what its holds still reserve
returned   what its refunds, and the undos of its captures, have paid back
owed       what it has taken and not returned, although it was rolled back, stopped or revoked
in_doubt   what may or may not be with the provider: a call without an answer, or an undo that proves nothing
=========  =====================================================================================================

An amount is that of a call's result. Without one, the saga's money ``is_incomplete``: no amount is ever estimated.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from enum import StrEnum
from typing import NamedTuple

from pydantic import Field

from countermand.saga.model.policy import Money, in_major_units
from countermand.saga.model.reports import CompensationStatus, StepReport
from countermand.saga.model.tool_options import MoneyMove
from countermand.saga.model.types import CallOutcome, FrozenModel

Amounts = dict[str, int]
"""Minor units by currency."""


class MoneyKind(StrEnum):
    """A figure of the table above."""

    TAKEN = "taken"
    HELD = "held"
    RETURNED = "returned"
    OWED = "owed"
    IN_DOUBT = "in_doubt"


class MoneyStep(NamedTuple):
    """A step whose tool moves money, with the amount in its result."""

    step: StepReport
    move: MoneyMove
    amount: Money | None


class SagaMoney(FrozenModel):
    """A saga's amounts, none of which is 0. If it ``is_incomplete``, it may have moved more."""

    amounts: dict[MoneyKind, Amounts] = Field(default={})
    is_incomplete: bool = False

    def __getitem__(self, kind: MoneyKind) -> Amounts:
        return self.amounts.get(kind, {})


def by_currency(amounts: Amounts) -> list[str]:
    """Each amount in major units."""
    return [in_major_units(amount, currency) for currency, amount in sorted(amounts.items())]


class _Sums:
    def __init__(self) -> None:
        self.amounts = defaultdict[MoneyKind, Counter[str]](Counter)
        self.is_incomplete = False

    def add(self, amount: Money | None, *kinds: MoneyKind) -> None:
        if amount is None:
            self.is_incomplete = True
            return
        for kind in kinds:
            self.amounts[kind][amount.currency] += amount.amount


def money_of(moves: Sequence[MoneyStep], residuals: Collection[int] = ()) -> SagaMoney:
    """Add up a saga's money. ``residuals`` are the numbers of the steps that should have been undone."""
    sums = _Sums()
    refunded = Counter[str]()
    holds: list[MoneyStep] = []
    for each in moves:
        step = each.step
        # A repeated step only reuses the result of an earlier call, and one without an outcome is still running.
        if step.repeated or step.outcome in {None, CallOutcome.REFUSED}:
            continue
        if step.outcome is CallOutcome.UNKNOWN and step.compensation is CompensationStatus.NOOP:
            continue
        if each.move == "hold":
            holds.append(each)
        elif each.move == "capture":
            _add_capture(sums, each, holds, is_unwanted=step.no in residuals)
        elif _is_in_doubt(step):
            sums.add(each.amount, MoneyKind.IN_DOUBT)
        elif not step.has_no_effect:
            sums.add(each.amount, MoneyKind.RETURNED)
            refunded.update({each.amount.currency: each.amount.amount} if each.amount else {})

    for step, _, amount in holds:
        if not step.has_no_effect:
            sums.add(amount, MoneyKind.IN_DOUBT if _is_in_doubt(step) else MoneyKind.HELD)
    sums.amounts[MoneyKind.OWED] -= refunded
    amounts = {kind: dict(+sums.amounts[kind]) for kind in MoneyKind if +sums.amounts[kind]}
    return SagaMoney(amounts=amounts, is_incomplete=sums.is_incomplete)


def _is_in_doubt(step: StepReport) -> bool:
    is_unconfirmed = step.outcome is CallOutcome.UNKNOWN or step.compensation is CompensationStatus.UNCLEAR
    return is_unconfirmed and not step.has_no_effect


def _add_capture(sums: _Sums, capture: MoneyStep, holds: list[MoneyStep], *, is_unwanted: bool) -> None:
    """Count a capture, and remove the hold that it has used up from ``holds``."""
    step, _, amount = capture
    if step.outcome is CallOutcome.UNKNOWN and step.has_no_effect:
        # It may not have reached its hold, whose own undo says what has become of that.
        sums.add(amount, MoneyKind.TAKEN, MoneyKind.RETURNED)
        return

    fitting = [hold for hold in holds if amount is None or (hold.amount and hold.amount.currency == amount.currency)]
    equal = [hold for hold in fitting if hold.amount == amount]
    hold = next(iter(equal or fitting), None)
    if hold is not None:
        holds.remove(hold)
        sums.is_incomplete |= not equal and any(each.amount != hold.amount for each in fitting)

    if step.outcome is CallOutcome.UNKNOWN:
        # What the hold has reserved is now either held or taken.
        sums.add(amount or (hold.amount if hold and len(fitting) == 1 else None), MoneyKind.IN_DOUBT)
    elif step.has_no_effect:
        sums.add(amount, MoneyKind.TAKEN, MoneyKind.RETURNED)
    elif _is_in_doubt(step) or (is_unwanted and hold is not None and hold.step.was_undone):
        # The undo of a hold may refund its capture, or may do nothing once that is made.
        sums.add(amount, MoneyKind.TAKEN, MoneyKind.IN_DOUBT)
    else:
        sums.add(amount, MoneyKind.TAKEN, *([MoneyKind.OWED] if is_unwanted else []))
