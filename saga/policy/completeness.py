"""The rule ``incomplete``: nothing becomes final while only a part of the work that belongs together is done."""

from collections.abc import Collection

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
