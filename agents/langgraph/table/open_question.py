"""Decides when a customer is asked, in place of a rollback for a refusal; and what their answer changes.

A run that ends with unresolved refusals is rolled back. In two cases, the customer may still want its other effects::

    book table      cancel 17: not found     "Shall I keep the rest?"    the tool is declared ``optional="ask"``
    reserve lamp    charge: "Is it blue?"    "May I go ahead?"           the model has answered, and not called again

1. A call whose approval has had neither a yes nor a no is asked about again, unless another refusal is final.
2. The rest may be kept only if all refusals are of tools with ``optional="ask"``, and ``all_or_none`` allows it.
3. An answer counts only for the refusals that its question has named. After a no, they are refusals like any other.

``transaction/questions.py`` writes the question, and ``threads/last_question.py`` lets it pause a graph that has ended.
"""

from collections.abc import Mapping, Sequence
from enum import StrEnum
from itertools import chain

from countermand.agents.langgraph.approvals import ApprovalAnswer, ApprovalRequestRef, ReviewDecision
from countermand.agents.langgraph.table.call_table import CallTable
from countermand.agents.langgraph.table.rows import CallRow, RestChoice
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import FrozenModel
from countermand.saga.policy.limits import missing_calls


class Topic(StrEnum):
    """What a question is about."""

    APPROVAL = "approval"
    REST = "rest"


class OpenQuestion(FrozenModel):
    """A question that holds a saga open. ``refusals`` are the identities of the calls that it is about."""

    topic: Topic
    request: ApprovalRequestRef
    refusals: tuple[str, ...]

    def take(self, answers: Mapping[str, ApprovalAnswer], calls: CallTable) -> ReviewDecision | None:
        """Apply rule 3. Returns the decision; None if the answers have no yes or no to this question."""
        decision = self.request.decision_among(answers)
        if not isinstance(decision, ReviewDecision):
            return None
        for row in calls.rows:
            if row.identity not in self.refusals:
                continue
            if self.topic is Topic.REST:
                row.rest = RestChoice.KEEP if decision.type == "approve" else RestChoice.UNDO
            elif decision.type == "reject":
                row.is_undecided = False
        return decision


def undecided_call(calls: CallTable) -> CallRow | None:
    """The call to ask about again, by rule 1."""
    # A call that was only held back is made again together with the one that it has waited for.
    refused = [row for row in calls.refused() if not row.is_held_back]
    if all(row.is_undecided or _may_be_left_out(row) for row in refused):
        return next((row for row in refused if row.is_undecided), None)
    return None


def left_out(calls: CallTable, policy: Policy, *, next_tool: str | None = None) -> Sequence[CallRow]:
    """The refused calls without which the customer may keep the rest, by rule 2; none if there is no such choice.

    ``next_tool`` is that of an irreversible call which waits for the answer.
    """
    refused = calls.refused()
    grouped = set(chain.from_iterable(policy.all_or_none))
    if not all(_may_be_left_out(row) and row.tool not in grouped for row in refused):
        return ()
    is_incomplete = missing_calls(policy, {effect.tool for effect in calls.effects()}, next_tool)
    return () if is_incomplete else refused


def _may_be_left_out(row: CallRow) -> bool:
    # A call without a refusal has only been interrupted.
    return bool(row.refusal) and row.rest is RestChoice.OFFERED
