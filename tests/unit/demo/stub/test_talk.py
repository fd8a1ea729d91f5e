"""Unrelated messages during an order place nothing; messages about the order are applied."""

from collections.abc import Mapping, Sequence

import pytest
from langchain_core.messages import BaseMessage, HumanMessage, SystemMessage

from countermand.saga.model.types import JsonObject
from order_desk.inventory import QuoteOrder
from order_desk.stub.desk import Desk, Reply, read_conversation
from order_desk.stub.personas import PERSONAS
from order_desk.stub.words import asks_price
from tests.support.models.stub_customer import StubCustomer
from tests.support.models.utterances import OFF_TOPIC, ORDER_MESSAGES

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev"
SAID: JsonObject = {"plan": "medium", "region": "eu-west", "email": "ada@example.com", "hostname": "ada.example.dev"}
READ_BACK = ("email", "hostname", "quantity", "load_balancers")

STATES: Mapping[str, tuple[str, ...]] = {
    "nothing": ("hello",),
    "incomplete": ("an environment in eu-west for ada@example.com at ada.example.dev",),
    "count asked": (f"{ORDER}, 2 or 3 load balancers",),
    "quoted": (ORDER,),
    "placed": (ORDER, "yes"),
}
"""The messages that lead to each state of an order."""


def conversation(state: str, *, confirmed: bool) -> StubCustomer:
    """A conversation in this state; only later messages are confirmed in advance."""
    customer = StubCustomer()
    for text in STATES[state]:
        customer.say(text)
    customer.messages[0] = SystemMessage(StubCustomer(confirmed=confirmed).messages[0].text)
    return customer


def respond(customer: StubCustomer, *more: BaseMessage) -> tuple[Desk, Reply]:
    """The stub's state at the end of a conversation, and its next reply."""
    offered = dict.fromkeys(customer.offered, "")
    messages: Sequence[BaseMessage] = [*customer.messages, *more]
    return read_conversation(messages, offered), PERSONAS["order"](read_conversation(messages, offered))


def order_of(desk: Desk) -> tuple[object, ...]:
    """The parts of the state that belong to an order."""
    return (desk.draft, desk.quote, desk.changed, desk.placed)


@pytest.mark.parametrize("confirmed", [False, True])
@pytest.mark.parametrize("state", STATES)
def test_unrelated_messages_have_no_effect_in_any_state(state: str, confirmed: bool) -> None:
    customer = conversation(state, confirmed=confirmed)
    plain, _ = respond(customer, HumanMessage("hello"))
    taken: dict[str, object] = {}
    for text in OFF_TOPIC:
        desk, reply = respond(customer, HumanMessage(text))
        if not reply.calls and reply.text and order_of(desk) == order_of(plain):
            continue
        # A message that looks like an answer may be taken up. The customer then sees its details, and has to say yes.
        is_shown = [name for name, _ in reply.calls] == ["quote_order"] or not reply.calls
        looks_like_answer = len(desk.details.values) > 1 or (plain.draft and desk.details.values)
        if not (is_shown and looks_like_answer and desk.skipped):
            taken[text] = (reply, order_of(desk))

    assert len(OFF_TOPIC) == len(set(OFF_TOPIC)) >= 200
    assert taken == {}


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("confirmed", [False, True])
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize(("text", "said"), ORDER_MESSAGES)
def test_a_message_about_an_order_does_what_it_says(state: str, confirmed: bool, text: str, said: JsonObject) -> None:
    customer = conversation(state, confirmed=confirmed)
    known = {"nothing": {}, "placed": {}, "incomplete": {**SAID, "plan": None}}.get(state, SAID)
    wanted = {name: value for name, value in {**known, **said}.items() if value is not None}
    another = state == "quoted" and said.keys() >= SAID.keys()
    changed = {name for name in said.keys() & known.keys() if known[name] not in (None, said[name])}
    if known:
        changed |= said.keys() & ({"quantity"} if state == "count asked" else {"quantity", "load_balancers"})
    turn = customer.say(text)
    called = [name for names in turn.tools for name in names]

    if not wanted.keys() >= SAID.keys() or (state == "count asked" and "load_balancers" not in said):
        assert called == []
        assert "still need" in turn.text
    else:
        placed = confirmed and (another or not (changed or state == "quoted")) and not asks_price(text)
        assert turn.quoted == [QuoteOrder.model_validate(wanted)]
        assert ("send_confirmation" in called) is placed
        assert (
            another or [name for name in changed if f"{name.replace('_', ' ')} {wanted[name]}" not in turn.text] == []
        )


def test_there_are_at_least_sixty_order_messages() -> None:
    assert len(dict(ORDER_MESSAGES)) >= 60


@pytest.mark.parametrize("field", READ_BACK)
def test_changes_are_repeated_back_and_need_a_confirmation(field: str) -> None:
    text, value = next((text, said[field]) for text, said in ORDER_MESSAGES if list(said) == [field])
    customer = conversation("quoted", confirmed=True)
    changed = customer.say(text)
    agreed = customer.say("yes")

    assert changed.tools == [["quote_order"]]
    assert f"Changed: {field.replace('_', ' ')} {value}." in changed.text
    assert [name for names in agreed.tools for name in names][-1] == "send_confirmation"


def test_changes_stay_unconfirmed_across_later_messages() -> None:
    customer = conversation("quoted", confirmed=True)
    texts = ["for bob@example.com", "make it huge", "then medium", "with two or three load balancers", "three"]
    turns = [customer.say(text) for text in texts]

    assert [turn.tools for turn in turns] == [[["quote_order"]], [], [["quote_order"]], [], [["quote_order"]]]
    assert "email bob@example.com" in turns[-1].text


def test_a_confirmation_in_advance_covers_only_a_quote_for_the_same_message() -> None:
    for text in ("hello", "what can you do?", "how much?", "my e-mail is ada@example.com"):
        assert conversation("quoted", confirmed=True).say(text).tools in ([], [["quote_order"]])


@pytest.mark.parametrize(
    ("text", "missing"),
    [
        ("medium in eu-west for ada@example.com at nodots", "the host name"),
        ("medium in eu-west at ada.example.dev, my e-mail is not-an-email", "your e-mail address"),
        ("a medium environment in weast-eu for ada@example.com at ada.example.dev", "a region"),
        ("a medium environment in region mars-north for ada@example.com at ada.example.dev", "a region"),
    ],
)
def test_known_details_are_taken_from_among_unknown_words_and_the_rest_is_asked_for(text: str, missing: str) -> None:
    turn = StubCustomer(confirmed=True).say(text)

    assert turn.calls == []
    assert "plan medium" in turn.text.partition(f"I still need {missing}")[0]
    assert f"I still need {missing}" in turn.text


def test_an_answer_in_the_customers_own_words_completes_the_order_which_then_needs_a_yes() -> None:
    customer = StubCustomer(confirmed=True)
    customer.say("a small one in eu-west")

    turn = customer.say("ada@example.com, and the domain is shop.example.com")

    assert (turn.tools, turn.quoted[0].hostname) == ([["quote_order"]], "shop.example.com")
    assert "Placed:" in customer.say("yes").text


@pytest.mark.parametrize("text", [f"{ORDER}; call me tomorrow", f"My boss hates the idea of {ORDER}"])
def test_a_complete_order_among_unknown_words_is_quoted_and_never_confirmed_in_advance(text: str) -> None:
    customer = StubCustomer(confirmed=True)
    turn = customer.say(text)

    assert (turn.tools, turn.quoted) == ([["quote_order"]], [QuoteOrder.model_validate(SAID)])
    assert "please check" in turn.text
    assert "Placed:" in customer.say("yes").text


@pytest.mark.parametrize(
    "yes", ["Yes, place it now.", "Do it!", "Go ahead", "ok, order it", "Yes, I confirm the quote. Place the order."]
)
def test_ordinary_confirmations_work_after_a_quote_and_within_an_order(yes: str) -> None:
    assert "Placed:" in conversation("quoted", confirmed=False).say(yes).text
    assert "Placed:" in StubCustomer(confirmed=True).say(f"{ORDER}. {yes}").text
    assert StubCustomer().say(f"{ORDER}. {yes}").tools == [["quote_order"]], "the customer has not seen the price"


@pytest.mark.parametrize(
    ("state", "question", "answer"),
    [
        ("nothing", "what are your prices?", "149.00 USD"),
        ("nothing", "how much is a small one?", "49.00 USD"),
        ("nothing", "where is my order?", "under Orders on the web page"),
        ("placed", "order status", "Placed: 1 medium"),
        ("nothing", "can I use a real LLM?", "--model"),
        ("nothing", "show me a rollback", "/fault dns"),
    ],
)
def test_a_first_visitors_questions_are_answered(state: str, question: str, answer: str) -> None:
    turn = conversation(state, confirmed=True).say(question)

    assert turn.calls == []
    assert answer in turn.text


def test_the_other_words_of_a_natural_sentence_are_not_read_back() -> None:
    customer = StubCustomer(confirmed=False)

    asked = customer.say("I am ada@example.com and need a small environment")
    quoted = customer.say("I am in eu-west, and my domain is ada.example.dev")

    assert asked.text.startswith("Noted: email ada@example.com and plan small. I still need")
    assert quoted.text.startswith("1 small in eu-west")
