"""The stub turns plain words into the exact order, a question, or an error."""

import pytest

from order_desk.inventory import QuoteOrder
from tests.support.models.stub_customer import StubCustomer
from tests.support.models.worded_orders import IN_TURNS, ONE_SENTENCE, WHO, order


@pytest.mark.parametrize(("text", "expected"), ONE_SENTENCE)
def test_an_order_in_one_sentence_is_quoted_exactly(text: str, expected: QuoteOrder) -> None:
    assert StubCustomer().say(text).quoted == [expected]


@pytest.mark.parametrize(("texts", "expected"), IN_TURNS)
def test_later_messages_complete_and_correct_the_order(texts: tuple[str, ...], expected: QuoteOrder) -> None:
    customer = StubCustomer()
    turns = [customer.say(text) for text in texts]

    assert turns[-1].quoted == [expected]


@pytest.mark.parametrize(
    ("text", "asked"),
    [
        ("I want an environment", ["a plan", "a region", "your e-mail address", "the host name"]),
        ("a medium environment in eu-west", ["your e-mail address", "the host name"]),
        (f"a medium environment {WHO}", ["a region"]),
        (f"an environment in eu-west {WHO}", ["a plan"]),
        ("a medium environment in eu-west at ada.example.dev", ["your e-mail address"]),
        ("a medium environment in eu-west for ada@example.com", ["the host name"]),
        (f"a medium environment in europe {WHO}", ["a region"]),
        (f"not a small environment, eu-west, {WHO}", ["a plan"]),
        (f"medium in eu-west {WHO} with load balancers", ["the number of load balancers"]),
        (f"medium in eu-west {WHO} with 2 or 3 load balancers", ["the number of load balancers"]),
        (f"medium in eu-west {WHO} with 2-3 load balancers", ["the number of load balancers"]),
        (f"medium in eu-west {WHO}, two load balancers, no, three", ["the number of load balancers"]),
        (f"medium environments in eu-west {WHO}", ["the number of machines"]),
        (f"two environments with two load balancers each, small, eu-west, {WHO}", ["the number of load balancers"]),
        (f"I want 3, medium, eu-west, {WHO}", ["the number of machines"]),
    ],
)
def test_the_stub_asks_only_for_missing_or_unclear_details(text: str, asked: list[str]) -> None:
    turn = StubCustomer().say(text)
    every = [
        "a plan",
        "a region",
        "your e-mail address",
        "the host name",
        "the number of machines",
        "the number of load balancers",
    ]

    assert turn.calls == []
    assert [one for one in every if one in turn.text] == asked


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (f"0 machines, medium, eu-west, {WHO}", ["quantity 0", "greater than or equal to 1"]),
        (f"quantity -1, medium, eu-west, {WHO}", ["quantity -1", "greater than or equal to 1"]),
        (f"10^9 medium machines in eu-west {WHO}", ["quantity 1000000000", "less than or equal to 100"]),
        (f"a billion medium machines in eu-west {WHO}", ["quantity 1000000000", "less than or equal to 100"]),
        (f"2,000 medium machines in eu-west {WHO}", ["quantity 2000", "less than or equal to 100"]),
        (f"1.5 medium machines in eu-west {WHO}", ["quantity '1.5'", "valid integer"]),
        (f"medium in eu-west {WHO}, no load balancer", ["load balancers 0", "greater than or equal to 1"]),
        (f"medium in eu-west {WHO}, I don't want a load balancer", ["load balancers 0", "greater than or equal to 1"]),
        (f"medium in eu-west {WHO} without load balancers", ["load balancers 0", "greater than or equal to 1"]),
        (f"medium in eu-west {WHO}, two hundred load balancers", ["load balancers 200", "less than or equal to 10"]),
        (f"a huge environment in eu-west {WHO}", ["plan 'huge'", "'small', 'medium' or 'large'"]),
        (f"an extra large environment in eu-west {WHO}", ["plan 'extra large'", "'small', 'medium' or 'large'"]),
        (f"a medium environment in region mars-1 {WHO}", ["region 'mars-1'", "'eu-west'"]),
        (f"a medium environment in us-west {WHO}", ["region 'us-west'", "'us-east'"]),
        (f"a medium environment in eu-east {WHO}", ["region 'eu-east'", "'eu-west'"]),
        (f"a medium environment in eu-west-1 {WHO}", ["region 'eu-west-1'", "'eu-west'"]),
        ("medium, eu-west, ada@nodots, at ada.example.dev", ["email 'ada@nodots'", "period"]),
        ("medium in eu-west for ada@example.com, host -bad-.example.com", ["hostname '-bad-", "app.example.com"]),
        ("medium in eu-west for ada@example.com at my_host.example.com", ["hostname 'my_host", "app.example.com"]),
    ],
)
def test_invalid_details_are_reported_with_the_field_and_the_allowed_values(text: str, expected: list[str]) -> None:
    turn = StubCustomer(confirmed=True).say(text)

    assert turn.calls == []
    assert [part for part in expected if part not in turn.text] == []


def test_an_invalid_count_is_asked_for_again() -> None:
    customer = StubCustomer()
    customer.say(f"medium in eu-west {WHO}, 2000 machines")

    assert "the number of machines" in customer.say("then the rest of the order, please: in us-east").text
    assert customer.say("20").quoted == [order("medium", "us-east", 1, 20)]


@pytest.mark.parametrize(
    "text",
    [
        "a small one in eu-west for a@x.dev at a.x.dev and a large one in us-east for b@x.dev at b.x.dev",
        "small in eu-west for a@x.dev at a.x.dev; also small in eu-west for b@x.dev at b.x.dev",
        "medium in eu-west and large in us-east, both for ada@example.com at ada.example.dev",
    ],
)
def test_two_orders_in_one_message_are_never_merged(text: str) -> None:
    customer = StubCustomer(confirmed=True)
    turn = customer.say(text)
    asked = customer.say("a medium environment")

    assert (turn.calls, asked.calls) == ([], [])
    assert "one order at a time" in turn.text
    assert "your e-mail address" in asked.text


def test_a_relative_count_is_asked_for_as_a_number() -> None:
    customer = StubCustomer()
    customer.say(f"medium in eu-west {WHO}, two load balancers")

    assert "the number of load balancers" in customer.say("add one more load balancer").text
    assert customer.say("three").quoted == [order("medium", "eu-west", 3)]
