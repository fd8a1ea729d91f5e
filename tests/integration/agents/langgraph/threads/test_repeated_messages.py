"""The repeat of a keyed request returns the first run's messages unchanged, or raises. It has no effect either way."""

import uuid
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import pytest
from langchain_core.messages import AIMessage, ChatMessage, HumanMessage, ToolMessage
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.func import entrypoint

from countermand import Countermand, CountermandError
from tests.support.own_graphs import GO, Desk, chain
from tests.support.values import containing_itself, nested

LARGE = "word " * 80_000


@dataclass
class Label:
    number: int


def keyed(**configurable: str) -> Any:
    return {"configurable": {"idempotency_key": uuid.uuid4().hex, **configurable}}


def with_artifact(artifact: object) -> ToolMessage:
    return ToolMessage("sent", tool_call_id="1", artifact=artifact)


def answering_with(desk: Desk, message: object, **options: Any) -> Any:
    def node(_state: object) -> dict[str, object]:
        desk.book("a")
        return {"messages": [message, AIMessage("Done.")]}

    return chain(node, **options)


@pytest.mark.parametrize(
    "message",
    [
        HumanMessage("Thanks \ud83d"),
        AIMessage("", tool_calls=[{"name": "track", "args": {"number": 10**22}, "id": "1"}]),
        ChatMessage("Fine.", role="critic"),
        with_artifact({"\ud83d": (Decimal("9.90"), -(10**4_299))}),
        with_artifact(Label(10**22)),
        with_artifact(nested(50)),
    ],
    ids=["half an emoji", "22 digits", "another role", "a tuple", "an object", "50 levels"],
)
def test_a_repeat_gets_equal_messages(sagas: Countermand, desk: Desk, message: object) -> None:
    graph, config = sagas.wrap(answering_with(desk, message)), keyed()

    first = graph.invoke(GO, config)

    assert (graph.invoke(GO, config), desk.made) == (first, ["a"])


@pytest.mark.parametrize(
    "message",
    [
        HumanMessage(LARGE),
        with_artifact(10**5_000),
        with_artifact(nested(300)),
        with_artifact(containing_itself()),
        with_artifact(object()),
    ],
    ids=["400 kB", "5,001 digits", "300 levels", "a cycle", "an opaque object"],
)
def test_a_repeat_raises_if_a_message_was_not_kept(sagas: Countermand, desk: Desk, message: object) -> None:
    graph, config = sagas.wrap(answering_with(desk, message)), keyed()
    graph.invoke(GO, config)

    with pytest.raises(CountermandError, match="has committed, and its result was not kept"):
        graph.invoke(GO, config)

    assert (desk.made, desk.booked) == (["a"], ["a"])


def test_a_thread_has_a_large_result_until_it_goes_on(sagas: Countermand, desk: Desk) -> None:
    graph = sagas.wrap(answering_with(desk, HumanMessage(LARGE), checkpointer=InMemorySaver()))
    config = keyed(thread_id="1")
    first = graph.invoke(GO, config)
    assert graph.invoke(GO, config) == first

    graph.invoke(GO, keyed(thread_id="1"))

    with pytest.raises(CountermandError, match="its result was not kept"):
        graph.invoke(GO, config)
    assert desk.made == ["a", "a"]


def test_a_process_that_lacks_the_class_in_a_message_raises(sagas: Countermand, desk: Desk) -> None:
    message, config = with_artifact(Label(7)), keyed()
    sagas.wrap(answering_with(desk, message)).invoke(GO, config)

    with pytest.raises(CountermandError, match="its result was not kept"):
        sagas.wrap(answering_with(desk, message)).invoke(GO, config)

    assert desk.made == ["a"]


def test_a_message_whose_secret_is_masked_stays_a_message(sagas: Countermand, desk: Desk) -> None:
    @entrypoint()
    def order(what: str) -> dict[str, object]:
        desk.book(what)
        return {"history": [HumanMessage("4242 4242 4242 4242 \ud83d")]}

    graph, config = sagas.wrap(order), keyed()
    graph.invoke("a", config)

    (message,) = graph.invoke("a", config)["history"]
    assert ("4242 4242" in message.text, message.text[-1], desk.made) == (False, "\ud83d", ["a"])
