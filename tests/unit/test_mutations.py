"""The changes that the system tier makes to copies of the code still apply to it."""

import ast

import pytest

from tests.integration.programs.generate import GATE_SEEDS
from tests.support.breaking_changes import BREAKS
from tests.support.changed_tree import ROOT
from tests.support.mutations import AGENTS, ALL, IMPATIENT


@pytest.mark.parametrize("name", ALL)
def test_a_mutation_applies_and_its_test_exists(name: str) -> None:
    file, _, function = ALL[name].test.partition("[")[0].partition("::")

    assert f"def {function}(" in (ROOT / file).read_text("utf-8")
    for change in (IMPATIENT, *ALL[name].changes):
        ast.parse(change.applied_in(ROOT))


@pytest.mark.parametrize("name", AGENTS)
def test_a_mutation_of_agents_applies_and_the_gate_runs_its_seed(name: str) -> None:
    ast.parse(AGENTS[name].change.applied_in(ROOT))
    assert AGENTS[name].seed < GATE_SEEDS


@pytest.mark.parametrize("name", BREAKS)
def test_a_breaking_change_applies(name: str) -> None:
    ast.parse(BREAKS[name].change.applied_in(ROOT))
