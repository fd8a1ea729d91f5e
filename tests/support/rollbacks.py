"""Roll calls back, by making them in a block that then fails."""

from collections.abc import Callable

import pytest

from countermand import Countermand, SagaReport, SagaRolledBack


def rolled_back_after(sagas: Countermand, *calls: Callable[[], object]) -> SagaReport:
    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():  # noqa: PT012 - a call may fail the block too
        for call in calls:
            call()
        raise RuntimeError("a later step fails")
    return raised.value.report
