"""References from the arguments of an undo or a probe to the call that it belongs to: ``$.result.payment_id``.

The syntax is that of JSONPath's singular queries (RFC 9535): names and indices, no wildcards and no filters.
"""

import re
from collections.abc import Iterator

from pydantic import JsonValue

from countermand.saga.model.ijson import map_texts
from countermand.saga.model.types import JsonObject

ROOTS = ("args", "result", "text", "before", "before_text", "key", "undo_key")
"""What a reference can begin with: the call's arguments, its result as data and as text, what was read before the call,
and the idempotency keys of the call and of its undo."""

Path = tuple[str | int, ...]

_REFERENCE = re.compile(r"\$((?:\.[\w-]+|\[\d+\]|\['[^']+'\])+)")
_PART = re.compile(r"\.([\w-]+)|\[(\d+)\]|\['([^']+)'\]")


class Unresolved(Exception):
    """A reference leads to no value; the message names it."""


def parse(text: str) -> Path | None:
    """The path of a reference, or None if the text is a literal value. ``$$`` begins a literal ``$``.

    Raises:
        ValueError: The text begins like a reference but is none; the message shows a valid one.
    """
    if not text.startswith("$") or text.startswith("$$"):
        return None
    reference = _REFERENCE.fullmatch(text)
    if reference is None:
        raise ValueError(f"{text!r} is not a reference such as $.args.path or $.result.items[0].id")
    path = tuple(int(index) if index else name or quoted for name, index, quoted in _PART.findall(reference[1]))
    if path[0] not in ROOTS:
        raise ValueError(f"{text!r} begins with none of {', '.join(f'$.{root}' for root in ROOTS)}")
    return path


def references(template: JsonValue) -> Iterator[tuple[str, Path]]:
    """All references in a template, each as written and as a path. Raises as ``parse``."""
    if isinstance(template, str):
        path = parse(template)
        if path is not None:
            yield template, path
    elif isinstance(template, list):
        for item in template:
            yield from references(item)
    elif isinstance(template, dict):
        for item in template.values():
            yield from references(item)


def fill(template: JsonValue, values: JsonObject) -> JsonValue:
    """The template with every reference replaced by its value. ``values`` has roots, or whole references.

    Raises:
        Unresolved: A reference leads to no value.
    """
    return map_texts(template, lambda text: _value_of(text, values))


def _value_of(template: str, values: JsonObject) -> JsonValue:
    path = parse(template)
    if path is None:
        return template.removeprefix("$") if template.startswith("$$") else template
    if template in values:
        return values[template]
    value: JsonValue = values
    for part in path:
        if isinstance(value, dict) and part in value:
            value = value[str(part)]
        elif isinstance(value, list) and isinstance(part, int) and part < len(value):
            value = value[part]
        else:
            raise Unresolved(f"{template} has no value")
    return value
