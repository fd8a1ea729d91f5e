"""Canonical JSON: the bytes that the reference implementation writes."""

import json

import rfc8785
from hypothesis import given
from hypothesis import strategies as some
from pydantic import JsonValue

from countermand.saga.model.serialization import canonical

# Also surrogates, and prices, which are rare among all numbers.
TEXTS = some.text(some.characters(codec=None))
PRICES = some.integers(-10_000_000, 10_000_000).map(lambda cents: cents / 100)
LEAVES = some.none() | some.booleans() | some.integers() | some.floats() | some.floats(1e-7, 1e22) | PRICES | TEXTS
VALUES: some.SearchStrategy[JsonValue] = some.recursive(
    LEAVES, lambda inner: some.lists(inner) | some.dictionaries(TEXTS, inner)
)


@given(VALUES)
def test_canonical_json_is_that_of_rfc_8785(value: JsonValue) -> None:
    try:
        expected = rfc8785.dumps(value)
    except rfc8785.CanonicalizationError, UnicodeEncodeError:
        expected = json.dumps(value, sort_keys=True, separators=(",", ":")).encode()

    assert canonical(value) == expected


def test_a_long_text_has_the_same_form_as_a_short_one() -> None:
    every_character = "".join(chr(code) for code in range(0x110000) if not 0xD800 <= code <= 0xDFFF)
    assert canonical(every_character) == rfc8785.dumps(every_character)

    with_surrogate = "é" * 5_000 + "\ud800"
    assert canonical(with_surrogate) == json.dumps(with_surrogate).encode()
