"""Stripe's request encoding: nested fields as ``metadata[order]=6735`` and ``expand[0]=latest_charge``."""

import re
from urllib.parse import parse_qsl

from pydantic import JsonValue

_PART = re.compile(r"\[([^\]]*)\]")


def parse_form(text: str) -> dict[str, JsonValue]:
    """The fields of a form or a query string. Lists are returned as objects by index, see ``as_list``."""
    fields: dict[str, JsonValue] = {}
    for name, value in parse_qsl(text, keep_blank_values=True):
        first, *rest = [name.partition("[")[0], *_PART.findall(name)]
        place = fields
        for part, following in zip([first, *rest], rest, strict=False):
            inner = place.setdefault(part, {})
            if not isinstance(inner, dict):
                inner = place[part] = {}
            place, first = inner, following
        place[first or str(len(place))] = value
    return fields


def as_list(value: JsonValue) -> JsonValue:
    """A list that was sent by index."""
    return list(value.values()) if isinstance(value, dict) else value
