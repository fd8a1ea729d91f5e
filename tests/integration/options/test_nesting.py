"""What the matrix does not try: when a conflict is raised, and inner options that repeat the outer ones."""

from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.runtime import Runtime

from countermand import Countermand, CountermandError, Principal
from countermand.agents.langgraph.options import OnInterrupt
from tests.support.own_graphs import GO, THREAD, Desk, chain, simulated_settings


def test_a_graph_that_is_a_node_is_checked_before_any_run(tmp_path: Path) -> None:
    sagas = Countermand(settings=simulated_settings(tmp_path))
    agent = Desk().agent("book:seat")

    with pytest.raises(CountermandError, match="keep_open"):
        sagas.wrap(chain(chain(sagas.wrap(agent, keep_open=timedelta(hours=1)))))
    with pytest.raises(CountermandError, match="a served graph can't have approvals='text'"):
        sagas.describe(chain(sagas.wrap(agent, approvals="text")), name="travel")


@pytest.mark.parametrize("on_interrupt", ["commit", {"tools": "commit"}])
def test_a_graph_whose_pauses_commit_is_not_served(tmp_path: Path, on_interrupt: OnInterrupt) -> None:
    with Countermand(settings=simulated_settings(tmp_path)) as sagas:
        agent = sagas.wrap(Desk().agent("book:seat"), on_interrupt=on_interrupt)

        with pytest.raises(CountermandError, match=r"a served graph can't have on_interrupt=.*end each turn at END"):
            sagas.serve(agent, name="travel")


def test_an_inner_graph_or_block_may_repeat_the_outer_options(tmp_path: Path) -> None:
    desk = Desk()
    options: dict[str, Any] = {"on_fork": "undo", "on_rollback": "return"}

    with Countermand(settings=simulated_settings(tmp_path)) as sagas:
        inner = sagas.wrap(desk.agent("book:seat", "book:car"), **options)
        sagas.wrap(chain(inner, checkpointer=InMemorySaver()), **options).invoke(GO, THREAD)
        for _ in range(2):
            with sagas.transaction(idempotency_key="trip"), sagas.transaction(idempotency_key="trip"):
                desk.book("room")

    assert (desk.made, desk.booked) == (["seat", "room"], ["room"])


def test_a_nested_run_may_inherit_an_idempotency_key_but_not_have_its_own(tmp_path: Path) -> None:
    desk = Desk()
    keyed: Any = {"configurable": {"idempotency_key": "trip"}}

    with Countermand(settings=simulated_settings(tmp_path)) as sagas:
        inner = sagas.wrap(desk.agent("book:seat"))

        def node(state: object) -> object:
            return inner.invoke(state, keyed)

        with pytest.raises(CountermandError, match="idempotency_key='trip' is for a whole saga"):
            sagas.wrap(chain(node)).invoke(GO)
        sagas.wrap(chain(inner)).invoke(GO, keyed)

    assert desk.made == desk.booked == ["seat"]


@pytest.mark.parametrize(("context", "booked"), [(None, ["seat"]), ({"usr": "eve"}, [])])
def test_an_inner_principal_function_may_fail_only_for_want_of_a_context(
    sagas: Countermand, desk: Desk, context: dict[str, str] | None, booked: list[str]
) -> None:
    def user_of(run: Runtime[Any]) -> Principal:
        return Principal(user=run.context["user"])

    inner = sagas.wrap(desk.agent("book:seat"), principal=user_of)
    outer = sagas.wrap(chain(inner), principal=Principal(user="ada"))

    with suppress(KeyError):
        outer.invoke(GO, context=context)

    assert desk.made == booked
