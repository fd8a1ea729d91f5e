# The lambdas here have no annotations, and LangGraph is partly untyped.
# pyright: reportUnknownVariableType=false, reportUnknownLambdaType=false, reportUnknownArgumentType=false
"""``once_per`` reuses a result only while its effect exists."""

import time
import uuid
from collections.abc import Generator
from datetime import timedelta
from typing import Any

import pytest
from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Call, Countermand, Policy, SagaState, compensable, irreversible
from countermand.operations import revoke
from tests.support.own_graphs import GO, Scripted, with_deadline


class Restaurant:
    """Its undo cancels whichever booking has the table."""

    def __init__(self, sagas: Countermand, lag: float = 0.01) -> None:
        self.sagas = sagas
        self.tables: dict[str, int] = {}
        self.made = 0
        self.hidden_until = 0.0
        self.is_down = False
        options: Any = {"probe": self.find, "visible_within": timedelta(seconds=lag)}

        @compensable(undo=lambda call: self.tables.pop(call.args["what"], None), once_per="{args.what}", **options)
        def book(what: str) -> dict[str, int]:
            self.made += 1
            self.tables[what] = self.made
            self.hidden_until = time.monotonic() + lag - 0.01
            return {"id": self.made}

        @irreversible(approval="never")
        def cancel(what: str) -> int:
            return self.tables.pop(what)

        self.tools = [book, cancel]
        sagas.add(book)

    def find(self, call: Call) -> dict[str, int] | None:
        if self.is_down:
            raise TimeoutError
        number = self.tables.get(call.args["what"])
        return {"id": number} if number and time.monotonic() >= self.hidden_until else None

    def run(self, *script: str, **options: Any) -> Any:
        agent = create_agent(Scripted(script=script), self.tools, checkpointer=InMemorySaver())
        return self.sagas.wrap(agent, **options).invoke(GO, {"configurable": {"thread_id": uuid.uuid4().hex}})


@pytest.fixture
def app(sagas: Countermand) -> Generator[Countermand]:
    with with_deadline(sagas, 1) as app:
        yield app


@pytest.mark.parametrize("in_one_saga", [False, True])
def test_a_cancelled_booking_is_made_again_once(app: Countermand, in_one_saga: bool) -> None:
    restaurant = Restaurant(app)
    calls = ["book:a", "book:a", "cancel:a", "book:a", "book:a"]
    for script in [calls] if in_one_saga else [[call] for call in calls]:
        restaurant.run(*script)

    answer = restaurant.run("book:a")["messages"][-2].text

    assert (restaurant.tables, restaurant.made) == ({"a": 2}, 2)
    assert answer.startswith('{"id":2}')


def test_an_effect_that_does_not_show_yet_is_not_repeated(app: Countermand) -> None:
    restaurant = Restaurant(app, lag=2)
    restaurant.run("book:a")

    assert restaurant.run("book:a").report.steps[0].repeated
    assert restaurant.made == 1


def test_a_failed_look_neither_repeats_nor_confirms(app: Countermand) -> None:
    restaurant = Restaurant(app)
    restaurant.run("book:a")
    restaurant.is_down = True

    answer = restaurant.run("book:a", rollback="on_error")["messages"][-2]

    assert (answer.status, restaurant.made) == ("error", 1)


def test_the_new_call_needs_its_approval(app: Countermand) -> None:
    restaurant = Restaurant(app)
    restaurant.run("book:a")
    restaurant.tables.clear()

    assert "__interrupt__" in restaurant.run("book:a", policy=Policy(approvals={"book": "always"}))
    assert restaurant.made == 1


async def test_revoking_the_first_saga_leaves_the_second_booking_and_its_claim(app: Countermand) -> None:
    restaurant = Restaurant(app)
    first = restaurant.run("book:a").report
    restaurant.tables.clear()
    second = restaurant.run("book:a").report

    revoked = await revoke(await app.client(), first.id, by="test", actor="user", reason="not needed")
    restaurant.run("book:a")
    assert (revoked.state, restaurant.tables) == (SagaState.COMPENSATED, {"a": 2})

    await revoke(await app.client(), second.id, by="test", actor="user", reason="not needed")
    assert restaurant.tables == {}
