"""What the policy remembers from one saga of a session to the next."""

from pydantic import Field

from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.saga.model.usage import Used
from countermand.saga.policy.limits import Expense
from countermand.saga.policy.ownership import Passage, names_target, newest, untrusted_values

MAX_OWNED = 1_000
"""The number of ids that a session keeps, the newest ones: its state has to fit into a payload."""


class SessionState(Frozen):
    """What a session has done and seen so far.

    Attributes:
        spent: The prices of its calls that remain in effect.
        tainted: Whether it has read text from third parties.
        owned: The ids that its tools returned, as ``kind/id``, oldest first.
        passages: What it has read, as the possible sources of sensitive values.
        budget_used: What its graph's model calls have used since their budget was last extended.
        budget_extensions: How often that budget was extended.
    """

    spent: tuple[Expense, ...] = ()
    tainted: bool = False
    owned: tuple[str, ...] = ()
    passages: tuple[Passage, ...] = ()
    budget_used: Used = Field(default=Used(), exclude_if=lambda used: not used.tokens)
    budget_extensions: int = Field(default=0, exclude_if=lambda extensions: not extensions)

    def merged(self, later: "SessionState") -> "SessionState":
        """Everything that either state has, once."""
        furthest = max(self, later, key=lambda state: (state.budget_extensions, state.budget_used.tokens))
        # Not by sets: the result of a workflow must not depend on hashes.
        return SessionState(
            spent=tuple(dict.fromkeys((*self.spent, *later.spent))),
            tainted=self.tainted or later.tainted,
            owned=tuple(dict.fromkeys((*self.owned, *later.owned)))[-MAX_OWNED:],
            passages=newest((*self.passages, *later.passages)) if later.passages else self.passages,
            budget_used=furthest.budget_used,
            budget_extensions=furthest.budget_extensions,
        )

    def untrusted_values(self, tool: AnyTool, args: JsonObject) -> tuple[str, ...]:
        """Where those of a call's sensitive values come from that a third party may have chosen."""
        return untrusted_values(tool, args, self.passages) if self.tainted else ()

    def taints(self, tool: AnyTool, args: JsonObject, policy: Policy) -> bool:
        """Whether a call needs an approval because of what the session has read."""
        if tool.effect is not Effect.READ and (policy.taint == "strict" or not names_target(tool, args)):
            return self.tainted
        return bool(self.untrusted_values(tool, args))
