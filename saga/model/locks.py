"""The vocabulary of locks: their names, deadlocks, and the business actions of ``once_per``."""

import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import islice, product
from typing import Literal, NamedTuple

from pydantic import JsonValue

from countermand.saga.model.ids import StepKey
from countermand.saga.model.types import Frozen, JsonObject

MAX_LOCKS = 100
"""The maximum number of locks for one call."""

FIELD = re.compile(r"\{([^{}]*)\}")
"""An argument in a template."""

_MAX_LENGTH = 120

FIND_ACTION = "countermand.find_action"

ACTION = "once:"
"""The prefix of the name of a ``once_per`` action, which is also that of its lock."""

ALREADY_DONE = "\n\nThis was already done by an earlier call, and was not repeated."
"""The note that a model reads after a result that ``once_per`` has reused."""


# The names of a call's locks, from its tool's templates: ``account:{source}``, ``sku:{items.sku}``.


def lock_names(templates: Iterable[str], args: JsonObject) -> tuple[str, ...]:
    """Fill lock templates from a call's arguments, and return the sorted names.

    A list gives one name per item, a missing or null argument none. Each template stops at ``MAX_LOCKS + 1`` names.
    """
    names: set[str] = set()
    for template in templates:
        parts = [
            dict.fromkeys(_values(args, part.split("."))) if index % 2 else [part]
            for index, part in enumerate(FIELD.split(template))
        ]
        names.update(_shortened("".join(name)) for name in islice(product(*parts), MAX_LOCKS + 1))
    return tuple(sorted(names))


def _values(value: JsonValue, path: Sequence[str]) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _values(item, path)
    elif isinstance(value, dict):
        # Without a field, a mapping such as quantities by item stands for its keys.
        yield from _values(value.get(path[0]), path[1:]) if path else value
    elif value is not None and not path:
        yield lock_text(value)


def lock_text(value: str | float) -> str:
    """Format a value for a lock name, so that 1, 1.0 and "1" give the same text."""
    return str(int(value) if isinstance(value, float) and value.is_integer() else value)


def _shortened(name: str) -> str:
    if len(name) <= _MAX_LENGTH:
        return name
    return f"{name[:80]}…{sha256(name.encode(errors='replace')).hexdigest()[:32]}"


# Finds deadlocks among sagas that wait for each other.


class Wait(NamedTuple):
    """A saga waits for other sagas, since a time in Unix seconds."""

    since: float
    saga_id: str
    waits_for: tuple[str, ...]


def loses_deadlock(wait: Wait, waits: Iterable[Wait]) -> bool:
    """Return True if ``wait`` is the newest wait in a deadlock cycle, and so is the one that must give up."""
    older = [other for other in waits if other < wait]
    reached = set(wait.waits_for)
    while further := {saga for other in older if other.saga_id in reached for saga in other.waits_for} - reached:
        reached |= further
    return wait.saga_id in reached


# ``once_per``: a business action is a tool plus the values of some of its arguments. It takes effect only once.


class Action(Frozen):
    """What the activity ``FIND_ACTION`` looks for.

    Attributes:
        values: A digest of the values of the tool's ``once_per``.
        claim: The key of the step that makes the call if the action is free; None only asks.
    """

    tool: str
    tenant: str
    values: str
    claim: StepKey | None = None


class Earlier(Frozen):
    """The state of a ``once_per`` action. It omits the saga that performed it, which may be another user's.

    Attributes:
        name: The action's name, which is also that of its lock.
        state: ``free``: it has no effect. ``done``: it has, with ``result``. ``undecided``: its saga has not ended.
            ``in_doubt``: its saga has ended, and has left an effect, or may have, whose result is not known.
    """

    name: str
    state: Literal["free", "done", "undecided", "in_doubt"]
    result: JsonObject | None = None
