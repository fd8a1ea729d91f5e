"""The stub quotes, places confirmed orders, aborts after a refusal, and is deterministic."""

import pytest
from langchain_core.messages import (
    AIMessage,
    AIMessageChunk,
    BaseMessage,
    HumanMessage,
    SystemMessage,
    message_chunk_to_message,
)
from langchain_core.messages.ai import add_ai_message_chunks

from countermand.agents.models.failures import ModelUnavailable
from countermand.agents.models.names import ALLOW_REQUESTS, check_model_name
from countermand.agents.models.resolve import load_model
from tests.support.models.desks import ORDER_INSTRUCTIONS
from tests.support.models.stub_customer import StubCustomer

ORDER = "a medium environment in eu-west for ada@example.com at ada.example.dev, two load balancers"
PLACING = [
    ["reserve_stock"],
    ["authorize_payment"],
    ["provision_cluster"],
    ["create_load_balancer", "create_load_balancer"],
    ["register_domain_route"],
    ["capture_payment"],
    ["send_confirmation"],
]


def test_a_quote_shows_its_items_the_total_and_how_to_confirm() -> None:
    turn = StubCustomer().say(ORDER)

    assert turn.tools == [["quote_order"]]
    assert "medium environment" in turn.text
    assert "185.00 USD" in turn.text
    assert "Say yes" in turn.text


@pytest.mark.parametrize(
    "word",
    ["yes", "Yes!", "go ahead", "place it", "ok do it", "sure, thanks", "looks good, place the order", "I confirm"],
)
def test_an_order_is_placed_when_it_is_confirmed(word: str) -> None:
    customer = StubCustomer()
    customer.say(ORDER)

    assert customer.say(word).tools == PLACING


def test_ids_come_from_tool_results() -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    turn = customer.say("yes")

    assert turn.calls == [
        [("reserve_stock", {"quote_id": "quo_1"})],
        [("authorize_payment", {"quote_id": "quo_1"})],
        [("provision_cluster", {"quote_id": "quo_1"})],
        [("create_load_balancer", {"cluster_id": "clu_4"})] * 2,
        [("register_domain_route", {"hostname": "ada.example.dev", "load_balancer_ids": ["lb_5", "lb_6"]})],
        [("capture_payment", {"payment_id": "pay_3"})],
        [("send_confirmation", {"quote_id": "quo_1"})],
    ]
    for expected in ("Placed: 1 medium in eu-west", "185.00 USD", "clu_4", "lb_5 and lb_6", "pay_3", "ada@example.com"):
        assert expected in turn.text


def test_an_order_confirmed_in_advance_is_quoted_and_placed_in_one_turn() -> None:
    assert StubCustomer(confirmed=True).say(ORDER).tools == [["quote_order"], *PLACING]


@pytest.mark.parametrize("word", ["yes, charge tok_mastercard", "use tok_mastercard, go ahead"])
def test_the_card_that_the_customer_names_is_charged(word: str) -> None:
    customer = StubCustomer()
    customer.say(ORDER)

    assert customer.say(word).tools == [["quote_order"]]
    charged = ("authorize_payment", {"quote_id": "quo_2", "card_token": "tok_mastercard"})
    assert [charged] in customer.say("yes").calls


@pytest.mark.parametrize(
    "word",
    [
        "no",
        "not yet",
        "cancel",
        "wait",
        "yes?",
        "ok, what does it cost?",
        "yes but not yet",
        "thanks",
        "ok, thanks",
        "don't place it",
        "ok, two please",
        "yes, 3",
    ],
)
def test_an_unclear_confirmation_places_nothing(word: str) -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    turn = customer.say(word)

    assert turn.calls == []
    assert "placed" in turn.text or "Say yes to place the order" in turn.text


@pytest.mark.parametrize("change", ["make it huge", "small or large?", "two load balancers or three load balancers"])
def test_a_yes_after_an_invalid_change_places_nothing(change: str) -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    customer.say(change)

    assert [name for names in customer.say("yes").tools for name in names if name != "quote_order"] == []


@pytest.mark.parametrize("text", [f"don't order {ORDER}", f"please do not order {ORDER} before I say so"])
def test_an_order_the_customer_forbids_is_not_placed(text: str) -> None:
    assert StubCustomer(confirmed=True).say(text).calls == []


def test_a_price_question_is_only_quoted_even_if_confirmed_in_advance() -> None:
    turn = StubCustomer(confirmed=True).say(f"How much would {ORDER} cost?")

    assert turn.tools == [["quote_order"]]
    assert "185.00 USD" in turn.text


def test_a_yes_after_dropping_the_order_places_nothing() -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    customer.say("never mind")

    assert customer.say("yes").calls == []


def test_the_same_words_after_a_placed_order_are_a_second_order() -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    customer.say("yes")
    again = customer.say(ORDER)
    placed = customer.say("yes")

    assert again.tools == [["quote_order"]]
    assert placed.tools == PLACING
    assert placed.calls[0] == [("reserve_stock", {"quote_id": "quo_10"})]


def test_a_complete_order_after_a_quote_starts_from_scratch() -> None:
    customer = StubCustomer()
    customer.say(ORDER)

    other = customer.say("a small environment in us-east for bob@example.com at bob.example.dev")
    assert [one.load_balancers for one in other.quoted] == [1]


@pytest.mark.parametrize(
    "tool", ["reserve_stock", "authorize_payment", "create_load_balancer", "capture_payment", "send_confirmation"]
)
def test_a_refused_step_ends_in_abort_with_the_reason(tool: str) -> None:
    turn = StubCustomer(confirmed=True, refuse={tool: "card_declined: ask for another card"}).say(ORDER)

    assert turn.calls[-2][0][0] == tool
    assert turn.calls[-1] == [("abort_transaction", {"reason": "card_declined: ask for another card"})]


def test_one_refused_call_among_several_in_a_message_ends_in_abort_too() -> None:
    customer = StubCustomer()
    customer.say(ORDER)
    customer.say("yes")
    # Concurrent calls: the first was refused, the second succeeded.
    at = next(n for n, one in enumerate(customer.messages) if getattr(one, "name", "") == "create_load_balancer")
    refused, done = customer.messages[at : at + 2]
    answered: list[BaseMessage] = [refused.model_copy(update={"status": "error", "content": "quota reached"}), done]

    reply = customer.think([*customer.messages[:at], *answered])
    assert [(call["name"], call["args"]) for call in reply.tool_calls] == [
        ("abort_transaction", {"reason": "quota reached"})
    ]


def test_a_refused_quote_is_reported_as_text() -> None:
    turn = StubCustomer(refuse={"quote_order": "the catalogue is closed"}).say(ORDER)

    assert turn.tools == [["quote_order"]]
    assert "the catalogue is closed" in turn.text


@pytest.mark.parametrize("word", ["yes", "try again", "ok do it", ORDER])
def test_after_a_rollback_an_order_is_quoted_again_before_it_is_placed(word: str) -> None:
    customer = StubCustomer(refuse={"authorize_payment": "card declined"})
    customer.say(ORDER)
    assert customer.say("yes").text.startswith("Rolled back")
    customer.refuse.clear()

    assert customer.say(word).tools == [["quote_order"]]
    assert customer.say("yes").tools == PLACING


@pytest.mark.parametrize("word", ["cancel the order I just placed", "please undo my last order", "take it back"])
def test_a_placed_order_is_cancelled(word: str) -> None:
    customer = StubCustomer(confirmed=True)
    customer.say(ORDER)
    turn = customer.say(word)

    assert turn.calls == [[("revoke_transaction", {})]]
    assert "Your order is cancelled" in turn.text


@pytest.mark.parametrize("word", ["don't cancel the order I just placed", "how do I cancel an order I placed?"])
def test_mentioning_an_order_does_not_cancel_it(word: str) -> None:
    customer = StubCustomer(confirmed=True)
    customer.say(ORDER)

    assert customer.say(word).calls == []


def test_without_the_tool_the_stub_says_that_it_cannot_cancel_an_order() -> None:
    customer = StubCustomer(confirmed=True, offered=("quote_order",))

    assert "can't cancel" in customer.say("cancel the order I just placed").text


@pytest.mark.parametrize("word", ["hello", "who are you?", "help", "book me a flight to Oslo", "a large pizza, please"])
def test_the_stub_introduces_itself(word: str) -> None:
    turn = StubCustomer(confirmed=True).say(word)

    assert turn.calls == []
    assert "I'm Countermand's stub model" in turn.text
    assert "eu-west" in turn.text


def test_the_careless_persona_corrects_an_invalid_first_call() -> None:
    turn = StubCustomer("careless", confirmed=True).say(ORDER)

    assert turn.tools == [["quote_order"], ["quote_order"], *PLACING]
    assert turn.calls[0] != turn.calls[1]


def test_the_looping_persona_never_ends() -> None:
    assert StubCustomer("looping", confirmed=True).say(ORDER, thoughts=30).tools == [["quote_order"]] * 30


def test_the_forgetful_persona_says_that_it_is_done_before_it_has_taken_the_payment() -> None:
    turn = StubCustomer("forgetful", confirmed=True).say(ORDER)

    assert (turn.tools, turn.text) == ([["quote_order"], *PLACING[:-2]], "All done, I think.")


async def test_streamed_and_generated_replies_are_equal() -> None:
    customer = StubCustomer(confirmed=True)
    customer.say("hello")
    customer.say(ORDER)
    prompts = [customer.messages[:end] for end, one in enumerate(customer.messages) if isinstance(one, AIMessage)]

    for prompt in prompts:
        chunks = [chunk async for chunk in customer.model.astream(prompt) if isinstance(chunk, AIMessageChunk)]
        streamed = message_chunk_to_message(add_ai_message_chunks(*chunks))
        generated = await customer.model.ainvoke(prompt)
        assert isinstance(streamed, AIMessage)
        assert (streamed.text, streamed.tool_calls) == (generated.text, generated.tool_calls)
        assert generated.tool_calls or len(chunks) > 5


def test_replies_are_deterministic_and_call_ids_are_unique() -> None:
    first, second = StubCustomer(confirmed=True), StubCustomer(confirmed=True)
    for customer in (first, second):
        customer.say(ORDER)
        customer.say(ORDER)
    said, again = (
        [(one.text, one.tool_calls) for one in customer.messages if isinstance(one, AIMessage)]
        for customer in (first, second)
    )
    ids = [call["id"] for _, calls in said for call in calls]

    assert said == again
    assert len(ids) == len(set(ids))


def test_an_unknown_persona_is_refused_with_the_known_personas() -> None:
    with pytest.raises(ModelUnavailable, match="'grumpy'; choose one of order, careless, looping, forgetful"):
        check_model_name("stub:grumpy")


@pytest.mark.parametrize("name", ["", "gpt", "Stub", "openai:", ":x", "openai: gpt"])
def test_an_invalid_model_name_is_refused_with_the_valid_formats(name: str) -> None:
    with pytest.raises(ModelUnavailable, match=r"stub, (\w+, )*script:PATH, provider:model"):
        check_model_name(name)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("groq:any", "pip install langchain-groq"),
        ("openai:NAME", "OPENAI_API_KEY"),
        ("nosuchprovider:any", "nosuchprovider"),
    ],
)
def test_an_unavailable_provider_is_reported_in_one_line(
    name: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ALLOW_REQUESTS, "1")
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    with pytest.raises(ModelUnavailable) as caught:
        load_model(name)

    assert expected in str(caught.value).replace("`", "")
    assert "\n" not in str(caught.value)
    assert "countermand[groq]" not in str(caught.value)


@pytest.mark.parametrize("text", ["yes " * 5_000, "1" * 10_000, "a@" * 5_000, "x." * 5_000, "eu-" * 5_000, "\0\x07é中"])
def test_any_message_gets_a_reply(text: str) -> None:
    prompt = [SystemMessage(ORDER_INSTRUCTIONS), HumanMessage(text)]

    assert load_model("stub").invoke(prompt).text
