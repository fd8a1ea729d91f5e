"""A request's config chooses what rolls its saga back."""

import json
import uuid
from contextlib import suppress
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

from countermand import Countermand, CountermandError, CustomerNotice, SagaRolledBack, ToolRefused, compensable
from tests.support.own_graphs import chain

REQUEST = {"messages": [("user", "Book A and B")]}


class Hotels:
    def __init__(self) -> None:
        self.booked: set[str] = set()

        @compensable(undo=lambda call: self.booked.discard(call.args["hotel"]))
        def book(hotel: str) -> None:
            if hotel == "B":
                raise ToolRefused("it is full")
            self.booked.add(hotel)

        self.book = book

    def book_a(self, _state: object) -> None:
        self.book("A")

    def book_b(self, _state: object) -> None:
        with suppress(ToolRefused):
            self.book("B")


def ask(_state: object) -> None:
    interrupt("Go on?")


def config(rollback: str | None, **more: str) -> Any:
    return {"configurable": {"countermand_rollback": rollback, **more}}


@pytest.mark.parametrize("default", ["on_refusal", "on_error"])
@pytest.mark.parametrize("chosen", [None, "on_refusal", "on_error"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_a_request_chooses(sagas: Countermand, default: Any, chosen: str | None, *, is_nested: bool) -> None:
    hotels = Hotels()
    graph = chain(hotels.book_a, hotels.book_b)
    agent = sagas.wrap(chain(sagas.wrap(graph)) if is_nested else graph, rollback=default)

    with suppress(SagaRolledBack):
        agent.invoke(REQUEST, config(chosen))

    assert hotels.booked == ({"A"} if (chosen or default) == "on_error" else set())


@pytest.mark.parametrize("pauses_first", [False, True])
@pytest.mark.parametrize(
    ("first", "resume", "kept"),
    [("on_error", None, {"A"}), ("on_error", "on_refusal", {"A"}), ("on_refusal", "on_error", set[str]())],
)
def test_a_resume_cannot_change_the_choice(
    sagas: Countermand, first: str, resume: str | None, kept: set[str], *, pauses_first: bool
) -> None:
    hotels = Hotels()
    nodes = (ask, hotels.book_a) if pauses_first else (hotels.book_a, ask)
    agent = sagas.wrap(chain(*nodes, hotels.book_b, checkpointer=InMemorySaver()), on_interrupt="hold")
    thread = uuid.uuid4().hex

    agent.invoke(REQUEST, config(first, thread_id=thread))
    with suppress(SagaRolledBack):
        agent.invoke(Command(resume="yes"), config(resume, thread_id=thread))

    assert hotels.booked == kept


def test_a_choice_that_cannot_apply_raises_before_any_effect(sagas: Countermand) -> None:
    hotels = Hotels()
    agent = sagas.wrap(chain(hotels.book_a))

    def call_inner(_state: object) -> None:
        agent.invoke(REQUEST, config("on_error"))

    with pytest.raises(ValueError, match="rollback is 'never'"):
        agent.invoke(REQUEST, config("never"))
    with pytest.raises(CountermandError, match="can't apply within"), sagas.transaction():
        call_inner(None)
    with pytest.raises(CountermandError, match="can't apply within"):
        sagas.wrap(chain(call_inner)).invoke(REQUEST)

    assert not hotels.booked


def test_a_served_graph_refuses_a_choice(sagas: Countermand) -> None:
    with pytest.raises(CountermandError, match="countermand_rollback"):
        sagas.serve(chain(Hotels().book_a), name="hotels", configurable={"countermand_rollback": "on_error"})


def test_a_notice_says_what_was_kept_and_what_was_not_done(sagas: Countermand) -> None:
    hotels = Hotels()
    texts: list[str] = []

    def fail(_state: object) -> None:
        raise RuntimeError("the model is down")

    def write(notice: CustomerNotice) -> str:
        texts.append(notice.in_english())
        return texts[-1]

    agent = sagas.wrap(chain(hotels.book_a, hotels.book_b, fail), notice=write)
    with pytest.raises(RuntimeError):
        agent.invoke(REQUEST, config("on_request"))

    assert hotels.booked == {"A"}
    assert "Not done: book (B). Still in effect: book (A)." in texts[0]


def test_a_notice_names_a_refused_call_whose_refusal_has_no_words(sagas: Countermand) -> None:
    hotels = Hotels()

    @compensable(undo=lambda _: None)
    def rent(car: str) -> None:
        raise ToolRefused(json.dumps({"code": 409, "model": car}))

    def rent_a_van(_state: object) -> None:
        with suppress(ToolRefused):
            rent("van")

    result = sagas.wrap(chain(hotels.book_a, rent_a_van), on_rollback="return").invoke(REQUEST)

    assert hotels.booked == set()
    assert "Not done: rent (van). Undone: book (A)." in result["messages"][-1].text
