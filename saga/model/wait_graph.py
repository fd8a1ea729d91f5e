"""Finds deadlocks among sagas that wait for each other."""

from collections.abc import Iterable
from typing import NamedTuple


class Wait(NamedTuple):
    """A saga waits for other sagas, since a time in Unix seconds."""

    since: float
    saga_id: str
    waits_for: tuple[str, ...]


def loses_deadlock(wait: Wait, waits: Iterable[Wait]) -> bool:
    """Whether a wait is the newest of a cycle. Each waiter decides for itself, and exactly one of a cycle gives way."""
    older = [other for other in waits if other < wait]
    reached = set(wait.waits_for)
    while further := {saga for other in older if other.saga_id in reached for saga in other.waits_for} - reached:
        reached |= further
    return wait.saga_id in reached
