# The lambdas here test results of any type, as those of a user do.
# pyright: reportUnknownLambdaType=false, reportUnknownArgumentType=false
"""Writes the functions for ``success=`` and ``refusals=`` from results that ``check`` has seen.

A result's text has constant phrases, and values that differ from call to call. Only the phrases go into a function::

    Booking 41 confirmed for Ada                  result.startswith("Booking") and "confirmed" in result
    Error booking: '7pm' is not a valid time      "is not a valid time" in str(result)

The second function must not match "Error booking": the same ``except`` clause may report a timeout after the write.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

from countermand.saga.model.masking import masked
from countermand.tools.adapters.saga_tool import content_of
from countermand.tools.classifier import matches
from countermand.tools.results import as_text, failure_in

_MAX_WORDS = 5
_UNEXPECTED = "something unexpected has happened"
_GENERIC_PREFIX = re.compile(r"error|fail|exception|could ?n|unable", re.IGNORECASE)


class ObservedResult(NamedTuple):
    """What a tool has returned for some arguments."""

    result: object
    args: Mapping[str, object]


class _ResultPredicate(NamedTuple):
    """A test of a ``result``, as Python's source and as a function."""

    source: str
    test: Callable[[Any], object]


def success_function(success: ObservedResult, failures: Sequence[ObservedResult]) -> str | None:
    """Write a function that is true for a success and false for these failures; None if none of ours is."""
    for predicate in _predicates_of(success):
        if not any(matches(predicate.test, failure.result) for failure in failures):
            return f"lambda call: {predicate.source}"
    return None


def _predicates_of(success: ObservedResult) -> Iterator[_ResultPredicate]:
    """Yield predicates that a successful result satisfies, the most specific first."""
    result = success.result
    if isinstance(result, dict):
        yield from _predicates_of_fields(cast("dict[object, object]", result))
    content = content_of(cast("object", result))
    if isinstance(content, str):
        yield from _predicates_of_text(success, _phrases_in(content, success.args))
    if result:
        yield _ResultPredicate("bool(call.result)", bool)
        kind = type(cast("object", result))
        yield _ResultPredicate(f"isinstance(call.result, {kind.__name__})", lambda other: isinstance(other, kind))


def _predicates_of_fields(fields: Mapping[object, object]) -> Iterator[_ResultPredicate]:
    for name, value in fields.items():
        if value is True or (name == "status" and isinstance(value, str)):
            comparison = "is True" if value is True else f"== {_quoted(value)}"
            source = f"call.result[{_quoted(name)}] {comparison}"
            yield _ResultPredicate(source, lambda other, name=name, value=value: other[name] == value)
    for name in fields:
        source = f"{_quoted(name)} in call.result.keys()"
        yield _ResultPredicate(source, lambda other, name=name: name in other.keys())  # noqa: SIM118 - a text must not match


def _predicates_of_text(success: ObservedResult, phrases: Sequence[str]) -> Iterator[_ResultPredicate]:
    text = success.result
    if phrases and isinstance(text, str) and text.startswith(phrases[0]):
        start = phrases[0]
        source = f"call.result.startswith({_quoted(start)})"
        if " " not in start and len(phrases) > 1:
            # One word, such as "Booking", may begin an error too.
            word = phrases[1].split()[0]
            yield _ResultPredicate(
                f"{source} and {_quoted(word)} in call.result", lambda it: it.startswith(start) and word in it
            )
        else:
            yield _ResultPredicate(source, lambda other: other.startswith(start))
    for phrase in phrases:
        yield _ResultPredicate(
            f"{_quoted(phrase)} in str(call.result)", lambda other, phrase=phrase: phrase in str(other)
        )


def refusal_function(refusal: ObservedResult, success: ObservedResult) -> str | None:
    """Write a function that matches the reason of a refusal, and no other error; None if the result gives no reason."""
    phrases = [phrase for text in _texts_in(refusal.result) for phrase in _phrases_in(_reason_in(text), refusal.args)]
    distinctive = [phrase for phrase in phrases if phrase in str(refusal.result) and phrase not in str(success.result)]
    if not distinctive:
        return None
    return f"lambda call: {_quoted(max(distinctive, key=len))} in str(call.result)"


def with_unexpected_error(refusal: object) -> object:
    """Return what the tool of a refusal may return for any other error, if it reports all its errors in one form."""
    if isinstance(refusal, dict):
        fields = cast("dict[object, object]", refusal)
        return {name: _UNEXPECTED if _is_message(name, value) else value for name, value in fields.items()}
    prefix, colon, _ = as_text(refusal).partition(":")
    if colon and failure_in(prefix, {}):
        return f"{prefix}: {_UNEXPECTED}"
    symbols = re.match(r"\W*", prefix)
    return f"{symbols[0] if symbols else ''}{_UNEXPECTED}"


def _is_message(name: object, value: object) -> bool:
    return isinstance(value, str) and name != "status"


def _texts_in(result: object) -> list[str]:
    """The texts in a result that may give a reason."""
    content = content_of(result)
    if isinstance(content, dict):
        fields = cast("dict[object, object]", content)
        return [str(value) for name, value in fields.items() if _is_message(name, value)]
    return [content] if isinstance(content, str) else []


def _reason_in(text: str) -> str:
    """Drop a prefix such as "Error creating the booking:", which a catch-all ``except`` puts before any error."""
    prefix, colon, reason = text.partition(":")
    return reason if colon and _GENERIC_PREFIX.search(prefix) else text


def _phrases_in(text: str, args: Mapping[str, object]) -> list[str]:
    """Split a text at its arguments, numbers, quotes and punctuation, and return the first words of each part."""
    values = sorted({str(value) for value in args.values()} - {""}, key=len, reverse=True)
    echoes = [rf"(?<!\w){re.escape(value)}(?!\w)" for value in values]
    separator = "|".join([*echoes, r"\S*\d\S*", r"""[\n"'\\(){}\[\].,:;!?]"""])
    parts = re.split(separator, masked(text), flags=re.IGNORECASE)
    phrases = [" ".join(part.strip().split(" ")[:_MAX_WORDS]) for part in parts]
    return [phrase for phrase in phrases if any(character.isalpha() for character in phrase)]


def _quoted(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
