"""The verdict on one order, by the simulated providers' ledger."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from order_desk.world.ledger import LedgerEntry

STEPS = {"inventory": "stock", "payments": "payment", "cloud": "cluster", "dns": "route"}
"""What each provider has in effect after its step."""


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """What an order left behind.

    Attributes:
        in_effect: What was neither undone nor part of a complete order.
        duplicates: Effects of a step that was already in effect.
        blocked: Whether the order was not over before the deadline.
        outcome: ``complete`` if all steps are in effect, ``undone`` if none is; ``lost`` if a complete order was
            undone.
    """

    outcome: Literal["complete", "undone", "partial", "lost"]
    remaining: tuple[str, ...] = ()
    duplicates: int = 0
    blocked: bool = False

    @property
    def consistent(self) -> bool:
        """Whether the task is complete or undone, once, and over."""
        return self.outcome in {"complete", "undone"} and not self.duplicates and not self.blocked

    def __str__(self) -> str:
        outcome = "**order lost**" if self.outcome == "lost" else self.outcome
        parts = [f"**{', '.join(self.remaining)} left**" if self.remaining else outcome]
        parts += [f"**{self.duplicates} duplicate**"] if self.duplicates else []
        parts += ["**blocked**"] if self.blocked else []
        return ", ".join(parts)


def judge(ledger: Sequence[LedgerEntry], *, blocked: bool = False, must_complete: bool = False) -> Verdict:
    """Judge an order by the ledger of a world in which it was the only one."""
    active: Counter[str] = Counter()
    duplicates = 0
    for entry in ledger:
        duplicates += entry.direction == "do" and active[entry.provider] > 0
        active[entry.provider] += 1 if entry.direction == "do" else -1
    remaining = tuple(name for provider, name in STEPS.items() if active[provider] > 0)
    if len(remaining) == len(STEPS):
        return Verdict(outcome="complete", duplicates=duplicates, blocked=blocked)
    outcome = "partial" if remaining else "lost" if must_complete else "undone"
    return Verdict(outcome=outcome, remaining=remaining, duplicates=duplicates, blocked=blocked)
