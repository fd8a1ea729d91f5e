"""The model of the saga protocol: no violation with all rules, one without each, and the page that shows them."""

from importlib import import_module
from operator import attrgetter
from pathlib import Path

import pytest

from countermand.testing.proofs.rules import Rule
from countermand.testing.proofs.tables import SMALL, removals, searches

PAGE = (Path(__file__).parents[4] / "docs" / "protocol.md").read_text("utf-8").splitlines()


@pytest.mark.parametrize("rule", Rule, ids=attrgetter("name"))
def test_a_rule_names_the_function_that_enforces_it(rule: Rule) -> None:
    module, _, name = rule.function.partition(":")

    assert attrgetter(name)(import_module(f"countermand.{module}"))


def test_no_state_violates_an_invariant_and_the_page_shows_how_many_there_are() -> None:
    rows = list(searches(SMALL))

    assert [row for row in rows if row not in PAGE] == []
    assert all(row.endswith("| none |") for row in rows[2:])


def test_every_rule_is_needed_and_the_page_shows_why() -> None:
    rows = list(removals())

    assert [row for row in rows if row not in PAGE] == []
