"""Replays a recorded conversation with the current graph. The bundle answers for the model."""

from pathlib import Path

import pytest

from countermand.testing import writes_in

GRAPH = "tests.integration.compatibility.travel_app:agent"
BUNDLE = Path(__file__).with_suffix(".json")


@pytest.fixture
def state():
    """Your tools really run, so connect them to a test system that has the data with which the conversation began.

    Give each test its own data. Return a function that reads what is in effect, without logs and cancelled rows.
    """
    import tests.integration.compatibility.travel_app

    return tests.integration.compatibility.travel_app.bookings


def test_conversation(replay, state):
    replay(GRAPH, BUNDLE, state=state)


@pytest.mark.parametrize("write", writes_in(BUNDLE))
def test_rollback_after(replay, state, write):
    replay(GRAPH, BUNDLE, state=state, fault=f"{write}:rollback")
