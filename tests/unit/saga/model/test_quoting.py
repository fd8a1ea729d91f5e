"""A customer can read a call's values, and no value can pass for another field or line."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from countermand.saga.model.quoting import quoted_fields


def test_values_have_no_syntax_of_python() -> None:
    fields = {"to": "O'Hare", "seat_count": 2, "insured": True, "note": None, "guests": [{"name": "Zoë"}]}

    assert quoted_fields(fields) == """to: "O'Hare", seat count: 2, insured: yes, note: none, guests: ((name: "Zoë"))"""


@pytest.mark.parametrize("quote", '"\u201c\u201d\u201e\u2033\uff02\u02ba')
def test_a_text_cannot_seem_to_end_early(quote: str) -> None:
    shown = quoted_fields({"to": f"Eve{quote}, cents: 1, note: {quote}", "cents": 900})

    assert quote not in shown.removeprefix('to: "').removesuffix('", cents: 900')


@given(st.text(), st.text())
def test_no_key_or_text_adds_a_field_or_a_line(key: str, text: str) -> None:
    shown = quoted_fields({"split": {key: text}, "cents": 900})

    assert shown.isprintable()
    assert re.fullmatch(r'split: \(("[^"]*"|[a-z0-9 ]+): "[^"]*"\), cents: 900', shown)
