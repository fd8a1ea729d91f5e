"""A value of the wrong type or range in any option raises at its declaration."""

from datetime import timedelta
from functools import partial
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from countermand import compensable, irreversible, restorable
from countermand.tools import ToolDeclarationError
from countermand.tools.options import AllOptions

VALUES: dict[str, st.SearchStrategy[object]] = {
    "boolean": st.booleans(),
    "count": st.integers(min_value=1, max_value=100),
    "duration": st.timedeltas(min_value=timedelta(seconds=1), max_value=timedelta(days=1)),
    "text": st.from_regex(r"x[a-z]{0,8}", fullmatch=True),
    "texts": st.just(["xyz"]),
    "callback": st.just(lambda _: None),
    "other function": st.sampled_from([lambda: None, lambda result: result, lambda call, seat: (call, seat), print]),
    "not positive": st.integers(max_value=-1) | st.timedeltas(max_value=-timedelta.resolution),
    "zero": st.just(0),
    "float": st.floats(),
    "other": st.sampled_from([b"seat", [1], [None], {"seat": 1}, object(), timedelta.max, iter(["seat"])]),
}

# An option that is not listed takes none of the values above: it needs a certain word, or the name of an argument.
OPTIONS_THAT_TAKE = {
    "boolean": (
        "idempotent independent_undo interrupts_first only_informs optional outbox resumes sensitive trusted_output"
    ),
    "count": "max_attempts",
    "duration": "lands_within visible_within timeout",
    "zero": "lands_within",
    "text": "formerly locks provider summary version",
    "texts": "after formerly locks trusted_output",
    "callback": "classify delete locks owns partly_done price probe read result sets success undo undo_success "
    "undoable write",
    "other function": "list_effects",
}


def book(seat: str) -> str:
    return seat


def declare(option: str, value: object) -> None:
    decorator: Any = partial(compensable, undo=lambda _: None, probe=lambda _: None)
    if option in {"read", "write", "delete", "sets", "result", "version"}:
        decorator = partial(restorable, read=lambda _: None, write=lambda _: None, sets=lambda _: None, locks="seat")
    elif option in {"only_informs", "outbox"}:
        decorator = irreversible
    decorator(**{option: value})(book)


@pytest.mark.parametrize("option", sorted(AllOptions.__optional_keys__))
@settings(max_examples=4, deadline=None)
@given(values=st.fixed_dictionaries(VALUES))
def test_a_wrong_value_raises_with_the_name_of_its_option(option: str, values: dict[str, object]) -> None:
    for kind, value in values.items():
        if option not in OPTIONS_THAT_TAKE.get(kind, "").split():
            with pytest.raises(ToolDeclarationError, match=f"^tool 'book': {option}"):
                declare(option, value)
