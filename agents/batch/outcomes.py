"""The outcome of an attempt at a line, and the money that it moved.

A line keeps its money, because a batch's totals outlast the erasure of a saga. ``saga/records/money.py`` has the rule.
"""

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
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import (
    CauseKind,
    SagaReport,
    SagaState,
    StepReport,
)
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import FrozenModel, StoredModel
from countermand.saga.records.facts import reason_of
from countermand.saga.records.money import Amounts, MoneyKind, MoneyStep, by_currency, money_of
from countermand.saga.recovery.saga_reader import detail_of

if TYPE_CHECKING:
    from countermand.agents.chat.turn_io import TurnResult


def money(amounts: Amounts) -> str:
    """Amounts in major units, such as 185.00 USD."""
    return " + ".join(by_currency(amounts)) or "nothing"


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
    reason = digest(reason_of(cause.message)) if cause else ""
    return LineOutcome(result.ending, reason, money_moved(result.saga.steps, result.amounts, tools))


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
    moves = [
        MoneyStep(step, tool.money, amounts.get(step.no, {}).get(tool.money_fields[0]))
        for step in steps
        if (tool := tools.find(step.tool)) and tool.money
    ]
    total = money_of(moves)
    return MoneyMoved(taken=total[MoneyKind.TAKEN], returned=total[MoneyKind.RETURNED])
