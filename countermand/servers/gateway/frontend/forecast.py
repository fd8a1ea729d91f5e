"""What a call would do: for dry runs, and to ask the user in advance. The transaction's guard decides."""

from pydantic import Field

from countermand.saga.model.errors import ToolRefused
from countermand.saga.model.money import Money
from countermand.saga.model.policy import Policy
from countermand.saga.model.types import Frozen, JsonObject
from countermand.saga.policy.approvals import approval_rule
from countermand.saga.policy.session import SessionState
from countermand.servers.gateway.steps import as_step
from countermand.servers.gateway.transaction import CallDetails


class PlannedCall(Frozen):
    """A call to examine."""

    tool: str
    arguments: JsonObject = Field(default={})


class ExaminedCall(Frozen):
    """What a call would do."""

    tool: str
    runs: bool = Field(description="Whether it would be accepted.")
    reason: str = Field(default="", description="Why it would not be accepted.")
    effect: str | None = None
    undo: str | None = Field(default=None, description="The tool or preset that would undo it.")
    price: Money | None = None
    needs_approval: bool = False
    origins: tuple[str, ...] = Field(
        default=(), exclude_if=lambda origins: not origins, description="Where its untrusted values come from."
    )


class DryRun(Frozen):
    """What calls would do, in order. Nothing was changed."""

    calls: tuple[ExaminedCall, ...]


def examine(
    tool: str, arguments: JsonObject, details: CallDetails, policy: Policy, session: SessionState
) -> ExaminedCall:
    """Examine one call."""
    rule, problem, price = details.rule, details.refusal[1] if details.refusal else "", None
    try:
        price = rule.price.of(arguments) if rule.price else None
    except ToolRefused as error:
        problem = str(error)
    step = as_step(rule)
    return ExaminedCall(
        tool=tool,
        runs=not problem,
        reason=problem and f"not run: {problem}",
        effect=rule.effect,
        undo=rule.undo.tool if rule.undo else rule.preset,
        price=price,
        needs_approval=approval_rule(step, policy, price, tainted=session.taints(step, arguments, policy)) is not None,
        origins=session.untrusted_values(step, arguments),
    )
