"""Names a call for a customer, by what its tool declares: the ``summary``, or else its description's first sentence."""

import re
from collections.abc import Collection, Iterator

from pydantic import JsonValue

from countermand.saga.model.masking import masked, masked_json
from countermand.saga.model.serialization import leaves_in
from countermand.saga.model.tool_descriptor import purpose_of
from countermand.saga.model.tool_spec import ToolSpec
from countermand.saga.model.types import JsonObject
from countermand.saga.records.search import filled_summary

_CODE = re.compile(r"://|[{}=]|\w[(\[]|\[['\"]")
"""Finds a URL, JSON or Python's syntax. Such an argument does not help a customer to recognize a call."""

_WORD_BOUNDARY = re.compile(r"[_.-]+|(?<=[a-z])(?=[A-Z])")
_LONG_VALUE = re.compile(r"^(.{30}).+(.{30})$")
"""Both ends are kept, since paths and ids often differ only in their last characters."""

_VALUES_PER_CALL = 4


def name_of_call(
    name: str, tool: ToolSpec | None, args: JsonObject, result: JsonObject | None = None, shared: Collection[str] = ()
) -> str:
    """Name a call by its tool's summary, or else as in "book a flight (Rome, seats 2)".

    Its first values are shown, and later ones unless they are ``shared`` by all calls of its tool.
    """
    if tool and (summary := filled_summary(tool, args | (result or {}))):
        return masked(summary)
    values = plain_values(args)
    distinctive = [value for value in values[_VALUES_PER_CALL:] if value not in shared]
    shown = ", ".join(values[:_VALUES_PER_CALL] + distinctive[:_VALUES_PER_CALL])
    # A customer has to learn what remains in effect, even if its tool has nothing but a name.
    action = (tool and purpose_of(tool)) or _as_words(name)
    return masked(f"{action} ({shown})" if shown else action)


def plain_values(args: JsonObject) -> list[str]:
    """The values at any depth of some arguments, without secrets and code."""
    return [*_as_texts(masked_json(args))]


def _as_texts(args: JsonValue) -> Iterator[str]:
    for name, value in leaves_in(args):
        # A number or a flag means nothing without its field's name.
        if value is True:
            yield _as_words(name)
        elif type(value) in {int, float}:
            yield f"{_as_words(name)} {value}"
        elif value and not _CODE.search(str(value)):
            yield _LONG_VALUE.sub(r"\1…\2", " ".join(str(value).split()))


def _as_words(name: str) -> str:
    """``book_flight`` and ``bookFlight`` become "book flight"."""
    return _WORD_BOUNDARY.sub(" ", name).strip().lower()
