"""What the tests of declarations share."""

from collections.abc import Callable
from datetime import timedelta

import pytest
from pydantic import BaseModel

from countermand import Countermand, SagaReport, SagaRolledBack

SOON = timedelta(milliseconds=50)


def rolled_back_after(sagas: Countermand, work: Callable[[], object]) -> SagaReport:
    with pytest.raises(SagaRolledBack) as raised, sagas.transaction():  # noqa: PT012 - the block fails at either line
        work()
        raise RuntimeError("a later step fails")
    return raised.value.report


class ShopError(Exception):
    pass


class Order(BaseModel):
    total: int
