"""The outcome of an attempt at a line, and the money that it moved.

A tool declares how it moves money with ``money=``: as a hold, a capture or a refund.
"""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import TYPE_CHECKING, NamedTuple, Self

from pydantic import Field
from temporalio.client import Client, WorkflowFailureError

from countermand.agents.chat.turn_outcome import TurnOutcome, ending_of, turn_outcome_of
from countermand.saga.audit.entries import digest
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.ledger.steps import amounts_by_step
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.policy import Money, in_major_units
from countermand.saga.model.reports import (
    CauseKind,
    CompensationStatus,
    RollbackCause,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.tool_options import MoneyMove
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, FrozenModel, StoredModel
from countermand.saga.recovery.saga_reader import detail_of

if TYPE_CHECKING:
    from countermand.agents.chat.turn_io import TurnResult


_NUMBERED = re.compile(r"[\w-]*\d[\w.-]*")
"""A word with a digit, such as a request's id or a time."""

Amounts = dict[str, int]
"""Minor units by currency."""


def money(amounts: Amounts) -> str:
    """Amounts in major units, such as 185.00 USD."""
    return " + ".join(by_currency(amounts)) or "nothing"


def by_currency(amounts: Amounts) -> list[str]:
    """Each amount in major units."""
    return [in_major_units(amount, currency) for currency, amount in sorted(amounts.items())]


class MoneyMoved(FrozenModel):
    """What was taken from customers, and how much was returned by refunds and undos. ``taken`` is the gross amount."""

    taken: Amounts = Field(default_factory=dict[str, int])
    returned: Amounts = Field(default_factory=dict[str, int])

    def plus(self, other: MoneyMoved) -> Self:
        """The sum of both."""
        taken = Counter(self.taken) + Counter(other.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) + Counter(other.returned))

    def at_least(self, other: MoneyMoved) -> Self:
        """The larger of both amounts in each currency."""
        taken = Counter(self.taken) | Counter(other.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) | Counter(other.returned))

    def since(self, earlier: MoneyMoved) -> Self:
        """What has been added to an earlier sum."""
        taken = Counter(self.taken) - Counter(earlier.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) - Counter(earlier.returned))


class LineOutcome(NamedTuple):
    """How an attempt ended. ``reason`` is the digest of its failure's ``reason_of``; empty if it didn't fail."""

    state: TurnOutcome
    reason: str = ""
    money: MoneyMoved = MoneyMoved()


class LineResult(StoredModel):
    """What a batch counts of a line's ``TurnResult``. The messages are left out, as it takes LangChain to read them."""

    saga: SagaReport
    no_effect: bool = False
    undeclared: bool = False
    amounts: dict[int, dict[str, Money]] = Field(default={})
    open_until: datetime | None = None

    @property
    def ending(self) -> TurnOutcome:
        """How the line ended."""
        return ending_of(self.saga.state, self.open_until, no_effect=self.no_effect, undeclared=self.undeclared)


def line_outcome_of(result: LineResult | TurnResult | None, tools: Toolset) -> LineOutcome:
    """How an attempt ended, from its saga's result. Without one, its workflow was terminated, and awaits a recovery."""
    if result is None:
        return LineOutcome(TurnOutcome.NEEDS_ATTENTION)
    cause = result.saga.cause
    # The message may quote a user, and the outcome stays when that user is erased.
    reason = digest(reason_of(cause)) if cause else ""
    return LineOutcome(result.ending, reason, money_moved(result.saga.steps, result.amounts, tools))


def reason_of(cause: RollbackCause) -> str:
    """A cause's message without its ids and times, so that it is equal for lines that fail for one reason."""
    return _NUMBERED.sub("…", as_one_line(without_detail(cause.message)))


def recorded_outcome(record: ClosedSaga) -> TurnOutcome:
    """An attempt's current outcome, which may differ from the one that its saga returned."""
    is_revoked = record.cause is not None and record.cause.kind is CauseKind.REVOKED
    if is_revoked and record.state is SagaState.COMPENSATED:
        return TurnOutcome.REVOKED
    return turn_outcome_of(record.state, no_effect=not any(step.in_effect for step in record.steps))


async def read_result[ResultT: StoredModel](client: Client, saga_id: str, result_type: type[ResultT]) -> ResultT | None:
    """Wait for the result of a line's saga; None if it was terminated, or if Temporal no longer has it."""
    try:
        return await if_found(client.get_workflow_handle(saga_id, result_type=result_type).result())
    except WorkflowFailureError:
        return None


def recorded_money(record: ClosedSaga, tools: Toolset) -> MoneyMoved:
    """The money of a saga now, with the refunds of a revocation or of a rollback that has finished late."""
    return money_moved(detail_of(record).as_report().steps, amounts_by_step(record.steps), tools)


def money_moved(steps: Sequence[StepReport], amounts: Mapping[int, Mapping[str, Money]], tools: Toolset) -> MoneyMoved:
    """Add up the money of a saga's steps, given their ``amounts_by_step``."""
    if not amounts:
        # A command that only reads would import the application to look up a tool.
        return MoneyMoved()
    moves: dict[MoneyMove, list[tuple[StepReport, Money | None]]] = {"hold": [], "capture": [], "refund": []}
    for step in steps:
        tool = tools.find(step.tool)
        # A repeated step only reuses the result of an earlier call.
        if tool and tool.money and not step.repeated:
            amount = amounts.get(step.no, {}).get(tool.money_fields[0])
            moves[tool.money].append((step, amount))

    last_held = next((amount for _, amount in reversed(moves["hold"]) if amount), None)
    is_hold_undone = any(step.compensation is CompensationStatus.DONE for step, _ in moves["hold"])
    taken = Counter[str]()
    returned = Counter[str]()
    for step, captured in moves["capture"]:
        is_undone = step.compensation is CompensationStatus.DONE
        # Say a capture has timed out, so it has no result with an amount. If it was undone, it counts as having taken
        # the amount of the saga's last hold.
        has_taken = step.outcome is CallOutcome.DONE or is_undone
        amount = captured or last_held
        if amount is None or not has_taken:
            continue
        taken[amount.currency] += amount.amount

        # If the capture's own undo has failed, the undo of its hold may still have returned the money.
        is_returned_by_hold = step.compensation is CompensationStatus.FAILED and is_hold_undone
        if is_undone or is_returned_by_hold:
            returned[amount.currency] += amount.amount

    for step, amount in moves["refund"]:
        # A refund that was itself undone has returned nothing.
        if amount and step.outcome is CallOutcome.DONE and not step.was_undone:
            returned[amount.currency] += amount.amount
    return MoneyMoved(taken=taken, returned=returned)
