"""The tests that ``countermand replay record`` writes."""

import json
from collections.abc import Sequence

from countermand.saga.model.reports import CauseKind, SagaState
from countermand.saga.model.types import CallOutcome
from countermand.testing.replay.bundle import BundledSaga, ReplayBundle

_HEAD = '''\
"""Replays a recorded conversation with the current graph. The bundle answers for the model."""

from pathlib import Path

import pytest

from countermand.testing import writes_in

GRAPH = {graph}
BUNDLE = Path(__file__).with_suffix(".json")
'''

_FIXTURE = '''

@pytest.fixture
def state():
    """Your tools really run, so connect them to a test system that has the data with which the conversation began.

    Give each test its own data. Return a function that reads what is in effect, without logs and cancelled rows.
    """
    {body}
'''

_TO_FILL_IN = """\
# For example:
    #     monkeypatch.setattr(shop, "DATABASE", copy_of_seed_in(tmp_path))
    #     return lambda: {"orders": shop.open_orders(), "stock": shop.stock()}
    pytest.fail(
        "No tool has run. In the fixture 'state', connect your tools to a test system, and return a function that "
        "reads what is in effect there.",
        pytrace=False,
    )"""

_CONVERSATION = """

def test_conversation({fixtures}):
    replay(GRAPH, BUNDLE, {options}{ending})
"""

_ROLLBACKS = """

@pytest.mark.parametrize("write", writes_in(BUNDLE))
def test_rollback_after({fixtures}, write):
    replay(GRAPH, BUNDLE, {options}, fault=f"{{write}}:rollback")
"""


def source_of_test(bundle: ReplayBundle, state: str | None = None, recorded: Sequence[str] = ()) -> str:
    """Generate the tests of a bundle. If its last saga has hit a bug, they fail until that is fixed.

    Args:
        bundle: The conversation.
        state: ``MODULE:FUNCTION`` for the fixture, which otherwise fails until the user has filled it in.
        recorded: As for ``replay_bundle``. With ``*`` and no state, there is no fixture.
    """
    source = _HEAD.format(graph=json.dumps(bundle.graph))
    fixtures = ["replay"]
    options: list[str] = []
    if state or "*" not in recorded:
        module, _, function = (state or "").partition(":")
        body = f"import {module}\n\n    return {module}.{function}" if state else _TO_FILL_IN
        source += _FIXTURE.format(body=body)
        fixtures.append("state")
        options.append("state=state")
    if recorded:
        # No result can replace these tools, such as handoffs.
        exceptions = [f"!{tool}" for tool in bundle.part_of_graph]
        options.append(f"recorded={json.dumps([*recorded, *exceptions])}")

    ending = _ending_after_repair(bundle.sagas[-1]) if bundle.sagas else None
    tests = (_CONVERSATION + _ROLLBACKS).format(
        fixtures=", ".join(fixtures), options=", ".join(options), ending=f', ending="{ending}"' if ending else ""
    )
    return source + tests


def _ending_after_repair(saga: BundledSaga) -> SagaState | None:
    """How a saga that has hit a bug should have ended; None if it has hit none."""
    # If a node calls a tool itself and the call is refused, the run ends with the tool's error. That is no bug.
    was_refused = bool(saga.steps) and saga.steps[-1].outcome is CallOutcome.REFUSED
    if saga.cause in {CauseKind.ERROR, CauseKind.BUG} and not was_refused:
        return SagaState.COMMITTED
    if saga.state is SagaState.NEEDS_ATTENTION:
        # The rollback itself was right, but it has left an effect. So the bug is in an undo.
        return SagaState.COMPENSATED
    return None
