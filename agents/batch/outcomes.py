"""The outcome of an attempt at a line, and the money that it moved.

A tool declares how it moves money with ``money=``: as a hold, a capture or a refund.
"""

import json
import re
from collections import Counter, deque
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple, Self

from langchain_core.messages import ToolMessage
from pydantic import Field
from temporalio.client import Client, WorkflowFailureError

from countermand.agents.chat.turn_io import TurnResult
from countermand.agents.chat.turn_outcome import TurnOutcome, turn_outcome_of
from countermand.saga.audit.entries import digest
from countermand.saga.history.runs import ClosedSaga
from countermand.saga.history.temporal_queries import if_found
from countermand.saga.model.exception_formatting import as_one_line, without_detail
from countermand.saga.model.policy import Money
from countermand.saga.model.reports import CauseKind, CompensationStatus, RollbackCause, SagaState, StepReport
from countermand.saga.model.tool_options import MoneyMove
from countermand.saga.model.toolset import Toolset
from countermand.saga.model.types import CallOutcome, FrozenModel
from countermand.saga.records.search import amount_of
from countermand.saga.recovery.saga_reader import detail_of

_NUMBERED = re.compile(r"[\w-]*\d[\w.-]*")
"""A word with a digit, such as a request's id or a time."""

Amounts = dict[str, int]
"""Minor units by currency."""


class MoneyMoved(FrozenModel):
    """What was taken from customers, and how much was returned by refunds and undos. ``taken`` is the gross amount."""

    taken: Amounts = Field(default_factory=dict[str, int])
    returned: Amounts = Field(default_factory=dict[str, int])

    def plus(self, other: "MoneyMoved") -> Self:
        """The sum of both."""
        taken = Counter(self.taken) + Counter(other.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) + Counter(other.returned))

    def at_least(self, other: "MoneyMoved") -> Self:
        """The larger of both amounts in each currency."""
        taken = Counter(self.taken) | Counter(other.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) | Counter(other.returned))

    def since(self, earlier: "MoneyMoved") -> Self:
        """What has been added to an earlier sum."""
        taken = Counter(self.taken) - Counter(earlier.taken)
        return type(self)(taken=taken, returned=Counter(self.returned) - Counter(earlier.returned))


class LineOutcome(NamedTuple):
    """How an attempt ended. ``reason`` is the digest of its failure's ``reason_of``; empty if it didn't fail."""

    state: TurnOutcome
    reason: str = ""
    money: MoneyMoved = MoneyMoved()


def line_outcome_of(result: TurnResult | None, tools: Toolset) -> LineOutcome:
    """How an attempt ended, from its saga's result. Without one, its workflow was terminated, and awaits a recovery."""
    if result is None:
        return LineOutcome(TurnOutcome.NEEDS_ATTENTION)
    cause = result.saga.cause
    # The message may quote a user, and the outcome stays when that user is erased.
    reason = digest(reason_of(cause)) if cause else ""
    return LineOutcome(result.ending, reason, money_moved(result, tools))


def reason_of(cause: RollbackCause) -> str:
    """A cause's message without its ids and times, so that it is equal for lines that fail for one reason."""
    return _NUMBERED.sub("…", as_one_line(without_detail(cause.message)))


def recorded_outcome(record: ClosedSaga) -> TurnOutcome:
    """An attempt's current outcome, which may differ from the one that its saga returned."""
    is_revoked = record.cause is not None and record.cause.kind is CauseKind.REVOKED
    if is_revoked and record.state is SagaState.COMPENSATED:
        return TurnOutcome.REVOKED
    return turn_outcome_of(record.state, no_effect=not any(step.in_effect for step in record.steps))


async def read_result(client: Client, saga_id: str) -> TurnResult | None:
    """Wait for the result of a line's saga; None if it was terminated, or if Temporal no longer has it."""
    try:
        return await if_found(client.get_workflow_handle(saga_id, result_type=TurnResult).result())
    except WorkflowFailureError:
        return None


def money_moved(result: TurnResult, tools: Toolset) -> MoneyMoved:
    """The money of a saga when it returned. A report has no amounts, so they come from the turn's tool messages."""
    amounts: list[tuple[str, Money]] = []
    for message in result.messages:
        if not isinstance(message, ToolMessage) or message.status != "success":
            continue
        tool = tools.find(message.name or "")
        # An outbox tool's call is queued, and runs only at the commit. So its message does not have its result.
        if tool and tool.money and not tool.outbox:
            # An application's graph may have rewritten the message.
            with suppress(ValueError, LookupError, TypeError):
                amounts.append((tool.name, Money.model_validate(json.loads(message.text)[tool.money_fields[0]])))
    return _add_up(result.saga.steps, amounts, tools)


def recorded_money(record: ClosedSaga, tools: Toolset) -> MoneyMoved:
    """The money of a saga now, with the refunds of a revocation or of a rollback that has finished late."""
    done = [step for step in record.steps if step.outcome is CallOutcome.DONE]
    amounts = [(step.tool, amount) for step in done if (amount := amount_of(step, tools))]
    return _add_up(detail_of(record).as_report().steps, amounts, tools)


def _add_up(steps: Sequence[StepReport], amounts: Sequence[tuple[str, Money]], tools: Toolset) -> MoneyMoved:
    """Add up a saga's money. ``amounts`` has the tool and the amount of each step that is done, in their order."""
    payments = _PaymentTotals(steps, amounts, tools)
    for step in steps:
        # A repeated step only reuses the result of an earlier call.
        if not step.repeated:
            payments.add(step)
    return MoneyMoved(taken=payments.taken, returned=payments.returned)


class _PaymentTotals:
    """Adds up the money of a saga's steps, by their tools' ``money`` declarations."""

    def __init__(self, steps: Sequence[StepReport], amounts: Sequence[tuple[str, Money]], tools: Toolset) -> None:
        self.taken = Counter[str]()
        self.returned = Counter[str]()

        # By the name of each tool that moves money: its kind of move, and the amounts that no step has claimed yet.
        self._moves: dict[str, MoneyMove] = {}
        for step in steps:
            tool = tools.find(step.tool)
            if tool and tool.money:
                self._moves[step.tool] = tool.money
        self._amounts = {name: deque(amount for tool, amount in amounts if tool == name) for name in self._moves}

        holding_tools = [name for name, move in self._moves.items() if move == "hold"]
        held = [amount for name in holding_tools for amount in self._amounts[name]]
        self._last_held = held[-1] if held else None
        self._is_hold_undone = any(
            step.tool in holding_tools and step.compensation is CompensationStatus.DONE for step in steps
        )

    def add(self, step: StepReport) -> None:
        """Count the saga's next step."""
        move = self._moves.get(step.tool)
        if move == "capture":
            self._add_capture(step)
        elif move == "refund":
            self._add_refund(step)

    def _add_capture(self, step: StepReport) -> None:
        is_undone = step.compensation is CompensationStatus.DONE
        # Say a capture has timed out, so it has no result with an amount. If it was undone, it counts as having taken
        # the amount of the saga's last hold.
        has_taken = step.outcome is CallOutcome.DONE or is_undone
        amount = self._claim_amount(step) or self._last_held
        if amount is None or not has_taken:
            return
        self.taken[amount.currency] += amount.amount

        # If the capture's own undo has failed, the undo of its hold may still have returned the money.
        is_returned_by_hold = step.compensation is CompensationStatus.FAILED and self._is_hold_undone
        if is_undone or is_returned_by_hold:
            self.returned[amount.currency] += amount.amount

    def _add_refund(self, step: StepReport) -> None:
        amount = self._claim_amount(step)
        # A refund that was itself undone has returned nothing.
        if amount is not None and step.compensation is not CompensationStatus.DONE:
            self.returned[amount.currency] += amount.amount

    def _claim_amount(self, step: StepReport) -> Money | None:
        """Take the next amount of a step's tool. Only the steps that are done have a result, in the same order."""
        amounts = self._amounts[step.tool]
        if step.outcome is CallOutcome.DONE and amounts:
            return amounts.popleft()
        return None
