"""The verdict of benchmarks/rivals on an order."""

import pytest

from benchmarks.rivals.verdict import Ending, Verdict, judge
from order_desk.world.ledger import LedgerEntry

ALL = "+inventory +payments +cloud +dns"


def ledger(effects: str) -> list[LedgerEntry]:
    """``+cloud`` is an effect of that provider, ``-cloud`` its undo."""
    return [
        LedgerEntry(
            seq=seq, at=0, provider=effect[1:], operation="", kind="", id="", key=None, amount=None, currency=None,
            direction="do" if effect[0] == "+" else "undo",
        )
        for seq, effect in enumerate(effects.split())
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("effects", "verdict"),
    [
        ("", Verdict(outcome="undone")),
        (ALL, Verdict(outcome="complete")),
        ("+inventory +payments -payments -inventory", Verdict(outcome="undone")),
        ("+inventory +payments -inventory", Verdict(outcome="partial", remaining=("payment",))),
        (f"{ALL} +payments", Verdict(outcome="complete", duplicates=1)),
        (
            f"{ALL} +payments -dns -cloud -payments -inventory",
            Verdict(outcome="partial", remaining=("payment",), duplicates=1),
        ),
        ("+cloud -cloud +cloud -cloud", Verdict(outcome="undone")),
    ],
)
def test_an_order_is_judged_by_what_remains_of_it(effects: str, verdict: Verdict) -> None:
    assert judge(ledger(effects)) == verdict


def test_only_a_whole_order_that_is_over_is_consistent() -> None:
    assert judge(ledger(ALL)).consistent
    assert judge([]).consistent
    assert not judge(ledger("+cloud")).consistent
    assert not judge(ledger(f"{ALL} +cloud")).consistent
    assert not judge([], ending="blocked").consistent
    assert not judge([], ending="error").consistent


@pytest.mark.parametrize("ending", ["needs a person", "still under way"])
def test_an_unfinished_order_is_shown_as_such_and_is_consistent_only_if_nothing_remains(ending: Ending) -> None:
    assert str(judge([], ending=ending)) == f"undone, **{ending}**"
    assert judge([], ending=ending).consistent
    assert not judge(ledger("+cloud"), ending=ending).consistent
    assert not judge(ledger(ALL), ending=ending).consistent
