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
    except (rfc8785.CanonicalizationError, UnicodeEncodeError):
        expected = json.dumps(value, sort_keys=True, separators=(",", ":")).encode()

    assert canonical(value) == expected
