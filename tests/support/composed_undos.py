"""Undos that call a declared tool, in each way that it can be called."""

from collections.abc import Callable
from typing import Any

import pytest

from countermand import Countermand, SagaRolledBack, SagaState

UNDOS: dict[str, Callable[[Any], Any]] = {
    "call": lambda book: lambda call: book(call.args["who"]),
    "invoke": lambda book: lambda call: book.invoke({"who": call.args["who"]}),
    "ainvoke": lambda book: lambda call: book.ainvoke({"who": call.args["who"]}),
}


def roll_back(sagas: Countermand, *calls: Callable[[], object]) -> SagaState:
    def run() -> None:
        with sagas.transaction():
            for call in calls:
                call()
            raise LookupError

    with pytest.raises(SagaRolledBack) as rolled_back:
        run()
    return rolled_back.value.report.state
