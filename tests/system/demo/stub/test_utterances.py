"""Requests from public datasets of other domains: the stub replies without a tool call."""

import pytest

from tests.support.models.stub_customer import StubCustomer
from tests.support.shared_cases import read_lines

UTTERANCES = [
    str(case["text"])
    for name in ("retail_requests_mit.jsonl", "sgd_transactions_ccbysa.jsonl")
    for case in read_lines(f"utterances/{name}")
]
ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev"


@pytest.mark.parametrize("confirmed", [True, False])
def test_a_request_outside_the_desks_domain_is_answered_without_a_call(confirmed: bool) -> None:
    answers = {text: StubCustomer(confirmed=confirmed).say(text) for text in UTTERANCES}

    assert len(answers) > 50
    assert {text: turn.calls for text, turn in answers.items() if turn.calls} == {}
    assert [text for text, turn in answers.items() if "stub model" not in turn.text] == []


def test_an_unrelated_request_does_not_confirm_an_open_quote() -> None:
    called: dict[str, object] = {}
    for text in UTTERANCES:
        customer = StubCustomer()
        customer.say(ORDER)
        placed = [name for names in customer.say(text).tools for name in names if name != "quote_order"]
        if placed:
            called[text] = placed

    assert called == {}


def test_an_unrelated_request_does_not_affect_a_placed_order() -> None:
    called: dict[str, object] = {}
    for text in UTTERANCES:
        customer = StubCustomer(confirmed=True)
        customer.say(ORDER)
        if calls := customer.say(text).calls:
            called[text] = calls

    assert called == {}
