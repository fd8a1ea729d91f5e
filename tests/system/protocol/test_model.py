"""The model of the saga protocol: no violation with all rules, and one without each."""

from pathlib import Path

from tests.protocol.rules import Rule
from tests.protocol.tables import SMALL, searches, without

PAGE = (Path(__file__).parents[3] / "docs/concepts/evidence.md").read_text("utf-8").splitlines()


def test_no_state_violates_an_invariant_and_the_page_shows_how_many_there_are() -> None:
    rows = list(searches(SMALL))

    assert [row for row in rows if row not in PAGE] == []
    assert all(row.endswith("| none |") for row in rows[2:])


def test_every_rule_is_needed() -> None:
    assert [rule for rule in Rule if without(rule) is None] == []
