"""A conversation in which the customer was asked in place of a rollback is replayed like any other."""

from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command

from countermand import Countermand
from countermand.testing.replay.run import replay_bundle
from tests.integration.testing.replay.recording import ALL, recorded
from tests.support.own_graphs import Desk, asks, says
from tests.support.restaurant import Restaurant


@pytest.mark.parametrize(("answers", "booked"), [(["yes"], ["table"]), (["Why?", "no"], [])])
async def test_the_choice_about_the_rest(sagas: Countermand, answers: list[str], booked: list[str]) -> None:
    shop = Restaurant()
    model = says(asks("book", what="table"), asks("drop", what="17"), "I found no 17.", "It is not on our list.")
    agent = sagas.wrap(create_agent(model, [shop.book, shop.drop], checkpointer=InMemorySaver()), approvals="text")
    path = await recorded(sagas, agent, "A table, and cancel 17", *(Command(resume=answer) for answer in answers))

    replay_bundle(agent, path, recorded=ALL)

    assert (shop.made, shop.booked) == (["table"], booked)


async def test_a_question_at_an_approval(sagas: Countermand) -> None:
    shop, bank = Restaurant(), Desk(approval="always")
    pay: Any = bank.book
    model = says(asks("drop", what="71"), asks("book", what="40"), "Two days.", asks("book", what="40"), "Paid.")
    agent = sagas.wrap(create_agent(model, [shop.drop, pay], checkpointer=InMemorySaver()), approvals="text")
    path = await recorded(sagas, agent, "Change 71", Command(resume="How long?"), Command(resume="yes"))

    replay_bundle(agent, path, recorded=ALL)

    assert (bank.made, shop.others) == (["40"], set())
