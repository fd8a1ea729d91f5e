"""Whatever a result holds, another process gets an equal value of it, or none."""

import math
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from pydantic import BaseModel
from pydantic_core import from_json, to_json

from countermand.saga.model.lossy_results import dump_result, load_result
from countermand.saga.model.serialization import load_recorded


class Line(BaseModel):
    id: int
    note: str = ""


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


def restored(result: BaseModel) -> BaseModel:
    # As in a payload, which has null for NaN and infinity.
    stored = from_json(to_json(dump_result(type(result), result), inf_nan_mode="null"))
    return load_result(type(result), stored, load_recorded)


@given(nested(STANDARD))
def test_standard_values_are_restored_without_an_annotation(details) -> None:
    assert restored(Result(details=details)) == Result(details=details)


@given(nested(STANDARD | OTHER))
def test_no_field_is_restored_as_another_value(details) -> None:
    assert dict(restored(Result(details=details))) in ({"number": 7, "details": details}, {"number": 7})


@given(nested(STANDARD))
def test_a_text_that_was_cut_within_an_emoji_changes_nothing_beside_it(details) -> None:
    assert restored(Result(details=[details, "Thanks \ud83d"])).details == [details, "Thanks \ufffd"]


@given(nested(STANDARD | OTHER))
@example(b"\x80")
def test_a_cut_text_does_not_excuse_another_value(details) -> None:
    mended = [details, "Thanks \ufffd"]

    assert getattr(restored(Result(details=[details, "Thanks \ud83d"])), "details", mended) == mended


@dataclass(frozen=True, slots=True)
class Note:
    text: str


@pytest.mark.parametrize(
    ("kind", "make"),
    [
        (list[Line], lambda text: [Line(id=1, note=text)]),
        (tuple[str, ...], lambda text: (text,)),
        (set[str], lambda text: {text}),
        (frozenset[str], lambda text: frozenset({text})),
        (Note, Note),
    ],
)
def test_a_cut_text_within_another_value_keeps_its_field(kind, make) -> None:
    class Order(BaseModel):
        notes: kind

    assert restored(Order(notes=make("Thanks \ud83d"))) == Order(notes=make("Thanks \ufffd"))


@pytest.mark.parametrize("kind", [float, float | None])
@pytest.mark.parametrize("price", [math.nan, math.inf])
def test_a_number_that_json_lacks_loses_only_its_field(price: float, kind) -> None:
    class Quote(BaseModel):
        id: int
        price: kind

    assert dict(restored(Quote(id=1, price=price))) == {"id": 1}
