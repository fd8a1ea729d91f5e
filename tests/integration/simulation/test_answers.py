"""A provider reports its failures in its answers. ``play`` checks every run against that provider's ledger."""

from dataclasses import replace

import pytest

from countermand import SagaState
from tests.integration.simulation.answers.dialects import MCP_SHAPES, Dialect
from tests.integration.simulation.answers.judge import Outcome, Rejection
from tests.integration.simulation.answers.run import play, simulate_answers
from tests.integration.simulation.answers.scenario import Declaration, Order, Scenario, Tool, is_true

PARTS = 4
"""``make simulate`` runs them in parallel."""

pytestmark = pytest.mark.smoke

RAISES = Dialect("none")
IN_DICTS = Tool(Dialect("dict"), RAISES)


@pytest.mark.parametrize("part", range(PARTS))
def test_no_answer_causes_a_double_effect_or_a_false_report(part, full, pytestconfig):
    count = (5_000 if full else 48) // PARTS
    first = int(str(pytestconfig.getoption("--hypothesis-seed"))) + part * count
    for seed in range(first, first + count):
        simulate_answers(seed)


def played(scenario):
    assert is_true(scenario)
    outcome = play(scenario)
    assert isinstance(outcome, Outcome), outcome
    return outcome


def state(scenario):
    return played(scenario).ending.final.state


@pytest.mark.parametrize("shape", ["dict", "model", "optional", "bool"])
def test_a_tool_whose_refusal_nothing_could_recognize_is_rejected(shape):
    scenario = Scenario(Tool(Dialect(shape), RAISES), Declaration(undo_by="reference"), (Order(("refuses",)),))

    assert isinstance(play(scenario), Rejection)


@pytest.mark.parametrize("lookup", ["key", "restorable"])
def test_an_exact_lookup_recognizes_a_refusal(lookup):
    scenario = Scenario(IN_DICTS, Declaration(lookup=lookup, lands_within=0), (Order(("refuses",)),))

    assert state(scenario) is SagaState.COMPENSATED


@pytest.mark.parametrize("shape", MCP_SHAPES)
def test_the_refusal_of_an_mcp_server_rolls_back(shape):
    orders = (Order(), Order(("refuses",), item="rice"))
    scenario = Scenario(Tool(Dialect(shape), RAISES), Declaration(success=True, refusals="all"), orders)

    assert state(scenario) is SagaState.COMPENSATED


@pytest.mark.parametrize(
    ("partly_done", "expected"), [(False, SagaState.NEEDS_ATTENTION), (True, SagaState.COMPENSATED)]
)
def test_a_partly_filled_order_is_placed_once(partly_done, expected):
    declared = Declaration(success=True, refusals="all", partly_done=partly_done, lookup="values", lands_within=0)

    outcome = played(Scenario(IN_DICTS, declared, (Order(("fills a part",)),)))

    assert [*outcome.warehouse.met.values()] == [["fills a part"]]
    assert outcome.ending.final.state is expected


@pytest.mark.parametrize(
    ("declared", "expected"),
    [
        (Declaration(), SagaState.PARTLY_COMPENSATED),
        (Declaration(undo_success=True), SagaState.NEEDS_ATTENTION),
        (Declaration(lookup="key"), SagaState.NEEDS_ATTENTION),
    ],
)
def test_an_undo_that_comes_too_late_is_not_believed(declared, expected):
    tool = Tool(Dialect("dict"), Dialect("text"))
    scenario = Scenario(tool, replace(declared, success=True), (Order(undo="too late"),), fails=True)

    assert state(scenario) is expected


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(304, id="a lookup by key lags behind a partial order"),
        pytest.param(530, id="a lookup by key lags behind a swallowed timeout"),
        pytest.param(576, id="an undo by key returns False, and its probe finds the effect"),
        pytest.param(1940, id="an undo by key returns False, and its probe can't find the effect"),
        pytest.param(52, id="a lookup by values lags behind a success"),
        pytest.param(282, id="a lookup by values lags behind an undo"),
        pytest.param(1030, id="a rollback follows an unclear undo that awaits its recheck"),
        pytest.param(4939, id="an earlier undo follows the last recheck of an unclear one"),
        pytest.param(2316, id="a resent MCP call and its probe have the same record in other blocks"),
        pytest.param(3094, id="a resent MCP call and its probe have the same text in other blocks"),
    ],
)
def test_a_seed_that_has_found_a_fault(seed):
    simulate_answers(seed)
