"""The vocabulary of locks: their names, and the business actions of ``once_per``."""

import re
from collections.abc import Iterable, Iterator, Sequence
from datetime import timedelta
from hashlib import sha256
from itertools import islice, product
from operator import not_
from typing import Literal

from pydantic import Field, JsonValue

from countermand.saga.model.ids import StepId
from countermand.saga.model.types import FrozenModel, JsonObject, Principal

MAX_LOCKS = 100
"""The maximum number of locks for one call."""

FIELD = re.compile(r"\{([^{}]*)\}")
"""A value in a template."""

COMPUTED = "{function}"
"""The template of a tool whose ``locks`` is a function. It gives no name: an activity runs that function."""

_MAX_LENGTH = 120

FIND_ACTION = "countermand.find_action"

ACTION = "once:"
"""The prefix of the name of a ``once_per`` action, which is also that of its lock."""

ALREADY_DONE = "\n\nThis was already done by an earlier call, and was not repeated."
"""The note that a model reads after a result that ``once_per`` has reused."""


# A template names the object of a call, for ``locks`` and ``once_per``: ``cart:{principal.user}:{args.sku}``.


def lock_names(templates: Iterable[str], args: JsonObject, principal: Principal) -> tuple[str, ...]:
    """Fill lock templates from a call's values, and return the sorted names.

    ``"sku:{args.items.sku}"`` with ``{"items": [{"sku": "a"}, {"sku": "b"}]}`` gives ``sku:a`` and ``sku:b``. A missing
    value gives no name. Each template stops at ``MAX_LOCKS + 1`` names, which shows that there are too many.
    """
    names: set[str] = set()
    for template in templates:
        combinations = product(*_choices_for_parts(template, args, principal))
        for parts in islice(combinations, MAX_LOCKS + 1):
            names.add(shortened("".join(parts)))
    return tuple(sorted(names))


def declared_locks(names: Iterable[str]) -> list[str]:
    """A step's locks without that of its ``once_per`` action."""
    return [name for name in names if not name.startswith(ACTION)]


def with_stored_names(lock: str, principal: Principal) -> str:
    """A lock's name for an error, which may be logged, and so must not have a user's e-mail address."""
    stored = principal.stored
    return lock.replace(principal.user or "", stored.user or "").replace(principal.tenant, stored.tenant)


def action_values(template: str, args: JsonObject, principal: Principal) -> list[str]:
    """The values that identify a ``once_per`` action; empty if one is missing, since it then identifies nothing."""
    choices = _choices_for_parts(template, args, principal)[1::2]
    # Models often pass an empty text for a value that they don't have.
    if any(values in ([], [""]) for values in choices):
        return []
    return [values[0] for values in choices]


def arguments_in(template: str) -> list[str]:
    """The paths of the arguments that a template names."""
    return [path.removeprefix("args.") for path in FIELD.findall(template) if path.startswith("args.")]


def _choices_for_parts(template: str, args: JsonObject, principal: Principal) -> list[list[str]]:
    """Split a template into parts, and list the texts that each part can have: a literal's own, or a field's values."""
    call: JsonObject = {"args": args, "principal": {"user": principal.user, "tenant": principal.tenant}}
    choices: list[list[str]] = []
    for index, part in enumerate(FIELD.split(template)):
        # The split alternates between literal text and the paths in braces.
        is_field = index % 2 == 1
        if is_field:
            texts: list[str] = []
            for value in values_at(call, part.split(".")):
                # A mapping, such as quantities by item, stands for its keys.
                texts += value.keys() if isinstance(value, dict) else [lock_text(value)]
            choices.append(list(dict.fromkeys(texts)))
        else:
            choices.append([part])
    return choices


def values_at(value: JsonValue, path: Sequence[str]) -> Iterator[JsonObject | str | float]:
    """Yield the values at exactly this path of field names, through all items of any list, and without None."""
    if isinstance(value, list):
        for item in value:
            yield from values_at(item, path)
    elif isinstance(value, dict) and path:
        yield from values_at(value.get(path[0]), path[1:])
    elif value is not None and not path:
        yield value


def lock_text(value: str | float) -> str:
    """Format a value for a lock name, so that 1, 1.0 and "1" give the same text."""
    if isinstance(value, float) and value.is_integer():
        return str(int(value))
    return str(value)


def shortened(name: str) -> str:
    """Cut a long name, and end it with a digest of the whole name so that different names stay different."""
    if len(name) <= _MAX_LENGTH:
        return name
    return f"{name[:80]}…{sha256(name.encode(errors='replace')).hexdigest()[:32]}"


# ``once_per``: a business action is a tool plus the values of some of its arguments. It takes effect only once.


class OncePerLookup(FrozenModel):
    """What the activity ``FIND_ACTION`` looks for.

    Attributes:
        values: A digest of the values of the tool's ``once_per``.
        claim: The key of the step that makes the call if the action is free; None only asks.
        user: The user of the saga that asks.
        finished: The steps of that saga that have claimed this action, and are done.
    """

    tool: str
    tenant: str
    values: str
    claim: StepId | None = None
    user: str | None = None
    finished: tuple[StepId, ...] = ()


OncePerStateName = Literal["free", "done", "undecided", "in_doubt", "withheld"]


class OncePerStatus(FrozenModel):
    """The state of a ``once_per`` action. It omits the saga that performed it, which may be another user's.

    Attributes:
        name: The action's name, which is also that of its lock.
        state: ``free``: it has no effect. ``done``: it has, with ``result``. ``undecided``: its saga has not ended.
            ``in_doubt``: its saga has ended, and has left an effect, or may have, whose result is not known.
            ``withheld``: it has its effect, but the result is another user's, or was erased.
        args: The digest of the arguments with which it was ``done``. The histories of 0.6 lack it.
        look_again_in: Set if the effect was not found, but may be hidden for this long.
        is_effect_gone: The action is free only because its effect has ended outside its saga.
        gone: The step of the asking saga whose effect was found gone, if that has freed the action.
    """

    name: str
    state: OncePerStateName
    result: JsonObject | None = None
    args: str = Field(default="", exclude_if=not_)
    look_again_in: timedelta | None = None
    is_effect_gone: bool = Field(default=False, exclude_if=not_)
    gone: StepId | None = None
