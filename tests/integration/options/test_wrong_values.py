"""A value of the wrong type or range raises where it is given, in every option of a run and of its policy."""

import inspect
import json
from collections.abc import Callable
from datetime import timedelta
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from countermand import Countermand, Limit, Limits, Money, Policy
from tests.support.own_graphs import chain

_TEXTS = st.sampled_from(["no", "true", "3", "charge", "10:00"])
_KINDS: dict[str, st.SearchStrategy[object]] = {
    "flag": st.booleans(),
    "count": st.integers(0, 9),
    "text": _TEXTS,
    "names": st.lists(_TEXTS, min_size=1),
    "time": st.timedeltas(timedelta(seconds=1), timedelta(days=7)),
    "function": st.just(print),
    "negative": st.integers(max_value=-1) | st.timedeltas(max_value=timedelta()),
    "float": st.floats(),
    "bytes": st.binary() | st.lists(st.binary(), min_size=1),
    "mapping": st.dictionaries(_TEXTS, _TEXTS, min_size=1),
}
_VALID = {
    "flag": {"wrap.progress", "Policy.four_eyes", "Policy.check_ownership"},
    "count": {"Limit.count"},
    "text": {"transaction.idempotency_key"},
    "names": {"wrap.reads", "wrap.may_end_early", "Policy.tools"},
    "time": {"wrap.keep_open", "transaction.keep_open", "Policy.approval_within"},
    "function": {"wrap.check", "wrap.notice", "transaction.notice", "wrap.principal", "transaction.principal"},
}


def _idle(_state: object) -> None:
    pass


@pytest.mark.parametrize("owner", ["wrap", "transaction", "Policy", "Limits", "Limit"])
@settings(max_examples=25, deadline=None)
@given(values=st.fixed_dictionaries(_KINDS))
def test_an_option_takes_only_values_of_its_own_kind(
    simulated_sagas: Countermand, owner: str, values: dict[str, object]
) -> None:
    owners: dict[str, Callable[..., object]] = {
        "wrap": partial(simulated_sagas.wrap, chain(_idle)),
        "transaction": simulated_sagas.transaction,
        "Policy": Policy,
        "Limits": Limits,
        "Limit": Limit,
    }
    for option in inspect.signature(owners[owner]).parameters:
        for kind, value in values.items():
            if f"{owner}.{option}" in _VALID.get(kind, ()):
                owners[owner](**{option: value})
                continue
            with pytest.raises((TypeError, ValueError), match=option):
                owners[owner](**{option: value})


def test_a_stored_policy_loads() -> None:
    limit = Limit(count=1, money=Money(amount=5, currency="eur"))
    policy = Policy(tools=("a",), limits=Limits(agents={"b": {"a": limit}}, day=limit), all_or_none=(("a", "c"),))
    stored = policy.model_dump_json()

    assert Policy.model_validate_json(stored) == Policy.model_validate(json.loads(stored)) == policy
