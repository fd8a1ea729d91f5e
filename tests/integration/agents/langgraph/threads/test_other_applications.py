"""A thread whose saga another application has started."""

from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.types import Command, interrupt

from countermand import Countermand, CountermandError
from tests.support.own_graphs import GO, THREAD, Desk, chain


def paused_by(owner: Countermand, desk: Desk) -> Any:
    """A graph whose thread waits between two bookings. Its application has no worker any more."""

    def trip(_state: object) -> None:
        desk.book("flight")
        interrupt("Shall I?")
        desk.book("hotel")

    graph = chain(trip, checkpointer=InMemorySaver())
    with owner:
        owner.wrap(graph, on_interrupt="hold").invoke(GO, THREAD)
    return graph


@pytest.mark.real_temporal
def test_a_run_is_resumed_only_under_the_name_that_has_started_it(sagas: Countermand, desk: Desk) -> None:
    owner = Countermand(name="old-name", settings=sagas.settings)
    graph = paused_by(owner, desk)

    with pytest.raises(CountermandError, match=r"-app-old-name.*name="):
        sagas.wrap(graph).invoke(Command(resume=True), THREAD)
    assert desk.booked == ["flight"]

    with owner:
        owner.wrap(graph).invoke(Command(resume=True), THREAD)
    assert desk.made == ["flight", "hotel"]


def test_new_input_names_the_application_that_would_have_to_end_the_open_run(sagas: Countermand, desk: Desk) -> None:
    graph = paused_by(Countermand(name="gone", settings=sagas.settings), desk)

    with pytest.raises(CountermandError, match=r"-app-gone.*name="):
        sagas.wrap(graph).invoke(GO, THREAD)

    assert desk.made == ["flight"]
