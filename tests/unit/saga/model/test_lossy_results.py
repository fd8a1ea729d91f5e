"""Whatever a result holds, another process gets an equal value of it, or none."""

import json
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from countermand.saga.model.lossy_results import dump_result, load_result
from countermand.saga.model.serialization import load_recorded


class Line(BaseModel):
    id: int


class Result(BaseModel):
    number: int = 7
    details: Any


STANDARD = st.one_of(
    st.none(),
    st.integers(),
    st.text(),
    st.uuids(),
    st.decimals(allow_nan=False, allow_infinity=False),
    st.dates(),
    st.datetimes(),
    st.times(),
    st.tuples(st.integers(), st.text()),
    st.sets(st.text()),
)
OTHER = st.one_of(
    st.floats(), st.binary(), st.builds(Line), st.dictionaries(st.integers(), STANDARD), st.tuples(STANDARD)
)


def nested(leaves):
    return st.recursive(leaves, lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner), max_leaves=6)


def restored(result: Result) -> Result:
    return load_result(Result, json.loads(json.dumps(dump_result(Result, result))), load_recorded)


@given(nested(STANDARD))
def test_standard_values_are_restored_without_an_annotation(details) -> None:
    assert restored(Result(details=details)) == Result(details=details)


@given(nested(STANDARD | OTHER))
def test_no_field_is_restored_as_another_value(details) -> None:
    assert dict(restored(Result(details=details))) in ({"number": 7, "details": details}, {"number": 7})


def test_a_text_that_was_cut_within_an_emoji_keeps_its_field() -> None:
    assert restored(Result(details={"id": 1, "note": "Thanks \ud83d"})).details == {"id": 1, "note": "Thanks \ufffd"}
