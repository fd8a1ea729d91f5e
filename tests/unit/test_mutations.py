"""The functions that the system tier changes in copies of the code still exist, and their mutants still fit them."""

import ast
import inspect
import runpy
from pathlib import Path

import pytest

from tests.integration.programs.generate import GATE_SEEDS
from tests.support.breaking_changes import BREAKS
from tests.support.changed_tree import ROOT, Change
from tests.support.mutants import keep_the_drawn_number, returning
from tests.support.mutations import AGENTS, ALL, IMPATIENT

REWORDED = """
LIMIT: int = 1

def total(*, of=LIMIT):
    return of

BY_NAME = {"total": total}

class Counter:
    @property
    def is_full(self):
        return False

    def draw(self, number):
        return number + 1
"""


def check_fits(change: Change) -> None:
    """A mutant that can't be called would fail its test too, and prove nothing."""
    parameters = getattr(change.definitions_in(ROOT)[-1], "args", ast.arguments())
    keywords = dict.fromkeys(parameter.arg for parameter in parameters.kwonlyargs)
    inspect.signature(change.mutant).bind("real", *parameters.args, **keywords)


@pytest.mark.parametrize("name", ALL)
def test_a_mutation_fits_and_its_test_exists(name: str) -> None:
    file, _, function = ALL[name].test.partition("[")[0].partition("::")

    assert f"def {function}(" in (ROOT / file).read_text("utf-8")
    for change in (IMPATIENT, *ALL[name].changes):
        check_fits(change)


@pytest.mark.parametrize("name", AGENTS)
def test_a_mutation_of_agents_fits_and_the_gate_runs_its_seed(name: str) -> None:
    check_fits(AGENTS[name].change)
    assert AGENTS[name].seed < GATE_SEEDS


@pytest.mark.parametrize("name", BREAKS)
def test_a_breaking_change_fits(name: str) -> None:
    check_fits(BREAKS[name].change)


def test_a_change_needs_only_a_name(tmp_path: Path) -> None:
    file = tmp_path / "counter.py"
    file.write_text(REWORDED, "utf-8")
    mutants = {"LIMIT": returning(5), "total": returning(7), "Counter.is_full": returning(value=True)}
    for name, mutant in {**mutants, "Counter.draw": keep_the_drawn_number}.items():
        file.write_text(Change(file.name, name, mutant).applied_in(tmp_path), "utf-8")

    module = runpy.run_path(str(file))

    counter = module["Counter"]()
    assert (module["LIMIT"], module["BY_NAME"]["total"](), counter.is_full, counter.draw(3)) == (5, 7, True, 3)
    with pytest.raises(AssertionError, match=r"no longer defines Counter\.reset"):
        Change(file.name, "Counter.reset", returning(None)).applied_in(tmp_path)
