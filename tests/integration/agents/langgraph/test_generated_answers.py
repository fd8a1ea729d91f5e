"""A model that calls tools at random, and a customer who answers at random. The providers judge what has happened."""

import uuid
from collections import Counter
from random import Random
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, compensable
from tests.support.own_graphs import THREAD, Desk, asks, say, says
from tests.support.restaurant import Restaurant

CALLS = {"book:table": 4, "book:car": 1, "drop:17": 3, "reserve:40": 4, "reserve:30": 2}
SEEDS = [*range(10), *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(10, 200))]
REPLIES = {"yes": 5, "no": 1, "How long does it take?": 4}


def responses(draw: Random) -> list[Any]:
    """Some responses with one or two calls, and some answers. After them, the model only answers."""
    listed = []
    for _ in range(draw.randint(2, 7)):
        chosen = draw.choices([*CALLS], [*CALLS.values()], k=draw.choice([0, 1, 1, 1, 2]))
        calls = [asks(tool, what=what).tool_calls[0] for tool, what in (call.split(":") for call in chosen)]
        listed.append(AIMessage("" if calls else "Two days.", tool_calls=calls))
    return [*listed, *["Done."] * 20]


@pytest.mark.parametrize("seed", SEEDS)
def test_nothing_is_paid_kept_or_undone_against_the_answers(sagas: Countermand, seed: int) -> None:
    draw = Random(seed)  # noqa: S311 - not a secret
    shop, bank = Restaurant(), Desk()
    pay = compensable(undo=lambda call: bank.cancel(call.result), approval="always", refusals=())(bank.reserve)
    plain = create_agent(says(*responses(draw)), [shop.book, shop.drop, pay], checkpointer=InMemorySaver())
    agent = sagas.wrap(plain, approvals="text", on_rollback="return")

    shown = say(agent, "go", key=uuid.uuid4().hex)
    exchanges: list[tuple[str, str]] = []
    while agent.get_state(THREAD).interrupts:
        (reply,) = draw.choices([*REPLIES], [*REPLIES.values()]) if len(exchanges) < 12 else ["no"]
        exchanges.append((shown, reply))
        assert not shop.cancelled + bank.cancelled, "something was undone while the customer was still being asked"
        shown = say(agent, reply, key=uuid.uuid4().hex)

    granted = Counter(question.split('"')[1] for question, reply in exchanges if reply == "yes" and '"' in question)
    assert Counter(bank.made) <= granted, "a payment had no yes of its own"

    messages = agent.get_state(THREAD).values["messages"]
    refusals = " ".join(message.text for message in messages if message.type == "tool")
    made, in_effect = shop.made + bank.made, shop.booked + bank.booked
    report = sagas.report(agent, THREAD)
    is_committed = report is not None and report.state == "committed"
    assert sorted(in_effect) == (sorted(made) if is_committed else []), "the report is false"
    if in_effect:
        assert "no cars left" not in refusals
        assert "no booking" not in refusals or (exchanges[-1][1], "keep that?" in exchanges[-1][0]) == ("yes", True)
    elif made:
        assert "no cars left" in refusals or "no" in {reply for _, reply in exchanges}, "nobody wanted the rollback"
