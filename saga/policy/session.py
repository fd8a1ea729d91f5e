"""What the policy remembers from one saga of a session to the next."""

from countermand.saga.model.types import Frozen
from countermand.saga.policy.limits import Expense

MAX_OWNED = 1_000
"""The number of ids that a session keeps, the newest ones: its state has to fit into a payload."""


class SessionState(Frozen):
    """What a session has done and seen so far.

    Attributes:
        spent: The prices of its calls that remain in effect.
        tainted: Whether it has read text from third parties.
        owned: The ids that its tools returned, as ``kind/id``, oldest first.
    """

    spent: tuple[Expense, ...] = ()
    tainted: bool = False
    owned: tuple[str, ...] = ()

    def merged(self, later: "SessionState") -> "SessionState":
        """Everything that either state has, once."""
        # Not by sets: the result of a workflow must not depend on hashes.
        return SessionState(
            spent=tuple(dict.fromkeys((*self.spent, *later.spent))),
            tainted=self.tainted or later.tainted,
            owned=tuple(dict.fromkeys((*self.owned, *later.owned)))[-MAX_OWNED:],
        )
