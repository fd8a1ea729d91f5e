"""The names of a call's locks, from its tool's templates: ``account:{source}``, ``sku:{items.sku}``."""

import re
from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from itertools import islice, product

from pydantic import JsonValue

from countermand.saga.model.types import JsonObject

MAX_LOCKS = 100
"""Locks of one call."""

FIELD = re.compile(r"\{([^{}]*)\}")
"""An argument in a template."""

_MAX_LENGTH = 120


def lock_names(templates: Iterable[str], args: JsonObject) -> tuple[str, ...]:
    """One name for each item of a list, and none for a missing or null argument. Stops beyond ``MAX_LOCKS``."""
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
    """A value in a name: 1, 1.0 and "1" are the same."""
    return str(int(value) if isinstance(value, float) and value.is_integer() else value)


def _shortened(name: str) -> str:
    if len(name) <= _MAX_LENGTH:
        return name
    return f"{name[:80]}…{sha256(name.encode(errors='replace')).hexdigest()[:32]}"
