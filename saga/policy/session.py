"""What the policy remembers from one saga of a session to the next."""

from countermand.saga.model.policy import Policy
from countermand.saga.model.tool import AnyTool
from countermand.saga.model.types import Effect, Frozen, JsonObject
from countermand.saga.policy.limits import Expense
from countermand.saga.policy.taint import Passage, newest, untrusted_values

MAX_OWNED = 1_000
"""The number of ids that a session keeps, the newest ones: its state has to fit into a payload."""


class SessionState(Frozen):
    """What a session has done and seen so far.

    Attributes:
        spent: The prices of its calls that remain in effect.
        tainted: Whether it has read text from third parties.
        owned: The ids that its tools returned, as ``kind/id``, oldest first.
        passages: What it has read, as the possible sources of sensitive values.
    """

    spent: tuple[Expense, ...] = ()
    tainted: bool = False
    owned: tuple[str, ...] = ()
    passages: tuple[Passage, ...] = ()

    def merged(self, later: "SessionState") -> "SessionState":
        """Everything that either state has, once."""
        # Not by sets: the result of a workflow must not depend on hashes.
        return SessionState(
            spent=tuple(dict.fromkeys((*self.spent, *later.spent))),
            tainted=self.tainted or later.tainted,
            owned=tuple(dict.fromkeys((*self.owned, *later.owned)))[-MAX_OWNED:],
            passages=newest((*self.passages, *later.passages)) if later.passages else self.passages,
        )

    def untrusted_values(self, tool: AnyTool, args: JsonObject) -> tuple[str, ...]:
        """Where those of a call's sensitive values come from that a third party may have chosen."""
        return untrusted_values(tool, args, self.passages) if self.tainted else ()

    def taints(self, tool: AnyTool, args: JsonObject, policy: Policy) -> bool:
        """Whether a call needs an approval because of what the session has read."""
        if tool.effect is not Effect.READ and (tool.sensitive is None or policy.taint == "strict"):
            return self.tainted
        return bool(self.untrusted_values(tool, args))
