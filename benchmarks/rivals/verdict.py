"""The verdict on one order, by the simulated providers' ledger."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from order_desk.world.ledger import LedgerEntry

STEPS = {"inventory": "stock", "payments": "payment", "cloud": "cluster", "dns": "route"}
"""What each provider has in effect after its step."""

Ending = Literal["over", "needs a person", "still under way", "blocked", "error"]
"""How a contender has left an order.

It is ``still under way`` if the library's work in the background has not ended in time, and ``blocked`` if a request
has not. ``error`` means that the contender's script or the comparison has failed.
"""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What an order left behind.

    Attributes:
        remaining: What was neither undone nor part of a complete order.
        duplicates: Effects of a step that was already in effect.
        ending: How the contender has left it.
        outcome: ``complete`` if all steps are in effect, ``undone`` if none is; ``lost`` if a complete order was
            undone.
    """

    outcome: Literal["complete", "undone", "partial", "lost"]
    remaining: tuple[str, ...] = ()
    duplicates: int = 0
    ending: Ending = "over"

    @property
    def consistent(self) -> bool:
        """Whether the order is complete and over, or has left nothing; without a duplicate or a blocked request."""
        if self.duplicates or self.ending in {"blocked", "error"}:
            return False
        return self.outcome == "undone" or (self.outcome == "complete" and self.ending == "over")

    def __str__(self) -> str:
        if self.ending == "error":
            return "**error**"
        outcome = "**order lost**" if self.outcome == "lost" else self.outcome
        parts = [f"**{', '.join(self.remaining)} left**" if self.remaining else outcome]
        parts += [f"**{self.duplicates} duplicate**"] if self.duplicates else []
        parts += [f"**{self.ending}**"] if self.ending != "over" else []
        return ", ".join(parts)


def judge(ledger: Sequence[LedgerEntry], *, ending: Ending = "over", must_complete: bool = False) -> Verdict:
    """Judge an order by the ledger of a world in which it was the only one."""
    active: Counter[str] = Counter()
    duplicates = 0
    for entry in ledger:
        duplicates += entry.direction == "do" and active[entry.provider] > 0
        active[entry.provider] += 1 if entry.direction == "do" else -1
    remaining = tuple(name for provider, name in STEPS.items() if active[provider] > 0)
    if len(remaining) == len(STEPS):
        return Verdict(outcome="complete", duplicates=duplicates, ending=ending)
    outcome = "partial" if remaining else "lost" if must_complete else "undone"
    return Verdict(outcome=outcome, remaining=remaining, duplicates=duplicates, ending=ending)
