"""The rule ``incomplete``: nothing becomes final while only a part of the work that belongs together is done."""

from collections.abc import Collection, Sequence

from countermand.saga.execution.step import Step
from countermand.saga.model.errors import PolicyRefused
from countermand.saga.model.policy import Policy


def check_complete(policy: Policy, in_effect: Collection[str], irreversible: str | None = None) -> None:
    """Check a commit, or an irreversible call: that needs the tools that its group lists before it.

    Raises:
        PolicyRefused: A group of ``all_or_none`` is begun, and lacks a call.
    """
    for group in policy.all_or_none:
        if irreversible in group:
            needed = group[: group.index(irreversible)]
        else:
            needed = group if any(tool in in_effect for tool in group) else ()
        if missing := [tool for tool in needed if tool not in in_effect]:
            raise PolicyRefused("incomplete", f"the task is not complete: first call {', then '.join(missing)}")


def irreversible_steps_if_whole(policy: Policy, steps: Sequence[Step]) -> int | None:
    """How many irreversible steps must be done for a stopped turn to commit; None unless its task is known to be whole.

    It is if its newest effect ends a group of ``all_or_none``, and each group has been ended as often as it was begun.
    """
    effects = [step for step in steps if step.may_be_in_effect]
    names = [step.tool.name for step in effects]
    begun = [group for group in policy.all_or_none if not set(group).isdisjoint(names)]
    at_end = any(group[-1] == names[-1] for group in begun) and effects[-1].irreversible
    whole = all(names.count(group[0]) == names.count(group[-1]) == min(map(names.count, group)) for group in begun)
    return sum(step.irreversible for step in effects) if at_end and whole else None
