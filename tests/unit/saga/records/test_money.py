"""What a saga has taken, holds, has returned and owes; and that an amount which no result names stays unknown."""

import pytest

from countermand.saga.model.policy import Money
from countermand.saga.model.reports import StepReport
from countermand.saga.records.money import MoneyStep, money_of


def steps(*described: str) -> list[MoneyStep]:
    """Steps from their move, outcome, undo and amount, as in ``capture done failed 70``."""
    moves = []
    for no, text in enumerate(described, start=1):
        move, outcome, undo, amount, currency = [*text.split(), "usd"][:5]
        fields = {"no": no, "key": "", "agent": None, "tool": move, "undo_no": None, "compensation": undo}
        report = StepReport.model_validate({**fields, "outcome": None if outcome == "running" else outcome})
        moves.append(MoneyStep(report, move, None if amount == "?" else Money(amount=int(amount), currency=currency)))
    return moves


@pytest.mark.parametrize(
    ("described", "residuals", "expected"),
    [
        (["hold done none 70"], (), {"held": 70}),
        (["hold done done 70"], (), {}),
        (["hold done failed 70"], (1,), {"held": 70}),
        (["hold done unclear 70"], (1,), {"in_doubt": 70}),
        (["hold refused none ?"], (), {}),
        (["hold unknown done ?"], (), {}),
        (["hold unknown failed ?"], (1,), {"unknown": True}),
        (["hold done none 70", "capture running none ?"], (), {"held": 70}),
        (["hold done none 70", "capture done none 70"], (), {"taken": 70}),
        (["hold done none 70", "capture done none 50"], (), {"taken": 50}),
        (["hold done none 70", "hold done none 20", "capture done none 20"], (), {"taken": 20, "held": 70}),
        (
            ["hold done none 70", "hold done none 20", "capture done none 9"],
            (),
            {"taken": 9, "held": 20, "unknown": True},
        ),
        (["hold done noop 70", "capture done done 70"], (), {"taken": 70, "returned": 70}),
        (["hold done done 70", "capture done noop 70"], (), {"taken": 70, "returned": 70}),
        (["hold done failed 70", "capture done failed 70"], (1, 2), {"taken": 70, "owed": 70}),
        (["hold done noop 70", "capture done pending 70"], (2,), {"taken": 70, "owed": 70}),
        (["hold done done 70", "capture done failed 70"], (2,), {"taken": 70, "in_doubt": 70}),
        (["capture done unclear 70"], (1,), {"taken": 70, "in_doubt": 70}),
        (["hold done pending 70", "capture unknown failed ?"], (1, 2), {"in_doubt": 70}),
        (["capture unknown failed ?"], (1,), {"unknown": True}),
        (["hold done noop 70", "capture unknown done ?"], (), {"unknown": True}),
        (["hold done done 70", "capture unknown noop ?"], (), {}),
        (["hold done done 70", "capture refused none ?"], (), {}),
        (["refund done none 30"], (), {"returned": 30}),
        (["refund done done 30"], (), {}),
        (["capture done failed 70", "refund done none 30"], (1,), {"taken": 70, "returned": 30, "owed": 40}),
    ],
)
def test_money(described: list[str], residuals: tuple[int, ...], expected: dict[str, int]) -> None:
    total = money_of(steps(*described), residuals)

    found = {kind.value: amounts["usd"] for kind, amounts in total.amounts.items()}
    assert found | ({"unknown": True} if total.is_incomplete else {}) == expected


def test_currencies_are_never_added_to_each_other() -> None:
    total = money_of(steps("hold done none 70 eur", "capture done none 70 usd", "capture done none 500 jpy"))

    assert total.amounts == {"taken": {"usd": 70, "jpy": 500}, "held": {"eur": 70}}
