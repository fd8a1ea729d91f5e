"""Writes a call's values for a customer who has to approve it, and who knows no programming language.

A booking may read::

    to: "Rome", seats: 2, insured: yes, passenger: (name: "Ada", frequent flyer: none)

A model has chosen these values, perhaps after it has read an attacker's text. So each text is quoted, and can contain
nothing that looks like the end of its quotation, or that breaks, hides or reorders a line.
"""

import re
import unicodedata

from pydantic import JsonValue

from countermand.saga.model.types import JsonObject

_PLAIN_NAME = re.compile(r"[a-z][a-z0-9_]*")
_LIKE_A_QUOTE = re.compile(r"^(FULLWIDTH )?QUOTATION|DOUBLE .*QUOTATION|DOUBLE (PRIME|APOSTROPHE)|^DOUBLE ACUTE|DITTO")
"""Finds the Unicode names of the double quote and of characters that resemble it."""


def quoted_fields(fields: JsonObject) -> str:
    """Write names and their values in one line."""
    return ", ".join(f"{quoted_name(name)}: {quoted_value(value)}" for name, value in fields.items())


def quoted_value(value: JsonValue) -> str:
    """Write a value in one line."""
    match value:
        case str():
            return f'"{"".join(map(_escaped, value))}"'
        case bool():
            return "yes" if value else "no"
        case dict():
            return f"({quoted_fields(value)})"
        case list():
            return f"({', '.join(map(quoted_value, value))})"
        case _:
            return "none" if value is None else str(value)


def quoted_name(name: str) -> str:
    """Write a field's name as words. Any unusual name is quoted, since the keys of a mapping are a model's text too."""
    return name.replace("_", " ") if _PLAIN_NAME.fullmatch(name) else quoted_value(name)


def _escaped(character: str) -> str:
    if _LIKE_A_QUOTE.search(unicodedata.name(character, "")):
        # A backslash before the character would not do: a chat that renders Markdown removes it.
        return f"\\u{ord(character):04x}"
    return character if character.isprintable() else character.encode("unicode_escape").decode()
