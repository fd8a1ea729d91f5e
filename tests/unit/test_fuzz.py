"""The fuzzers' targets run, and the inputs that once took superlinear time no longer do."""

import re

import pytest
from pydantic import JsonValue

from countermand.saga.model.exception_formatting import as_one_line
from countermand.saga.model.masking import masked, masked_for_file, masked_json
from tests.fuzz.growth import Run, Stretch, Superlinear, check_growth
from tests.fuzz.targets import TARGETS, read_batch_file


@pytest.mark.parametrize("name", TARGETS)
def test_a_target_runs_on_its_seeds(name: str) -> None:
    for seed in TARGETS[name].seeds:
        TARGETS[name].run(seed)


def test_quadratic_time_is_detected() -> None:
    with pytest.raises(Superlinear):
        check_growth(re.compile(rb"a[^!]*+!").search, Stretch(b"", b"a".ljust(25), b""))


def mask_text(data: bytes) -> None:
    masked(data.decode())
    masked_for_file(data.decode())


def mask_long_list_with_long_name(data: bytes) -> None:
    value: JsonValue = {data.decode(): ["" for _ in data[::20]]}
    masked_json(value)
    masked_for_file(value)


def shorten(data: bytes) -> None:
    as_one_line(data.decode())


@pytest.mark.parametrize(
    ("run", "head", "middle"),
    [
        (mask_text, b"", b"eyJ-"),
        (mask_text, b"", b"sk-"),
        (mask_text, b"", b"4242424242424242 "),
        (mask_text, b"", b"a://b:/"),
        (mask_text, b"", b"secrets:{"),
        (mask_text, b"key", b" "),
        (mask_long_list_with_long_name, b"", b"a"),
        (shorten, b"", b" "),
        (read_batch_file, b"\0", b'{"id": "a", "text": "b"}\n{"id": "a", "text": "c"}\n'),
    ],
)
def test_a_repeated_text_takes_linear_time(run: Run, head: bytes, middle: bytes) -> None:
    check_growth(run, Stretch(head, middle, b""))
