"""No history of sagas, edits and revocations ends in a false report, a lost edit or a needless conflict."""

import uuid
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import seed
from hypothesis.stateful import run_state_machine_as_test

from countermand import Countermand
from tests.integration.saga.revocation.application import Application
from tests.integration.saga.revocation.machine import limits_for, run_histories
from tests.integration.saga.revocation.order_machine import OrderMachine
from tests.integration.saga.revocation.shop import Shop
from tests.integration.saga.revocation.stores import MemoryStore
from tests.support.own_graphs import simulated_settings


# Each part has a namespace of its own, because the simulated server slows down as its workflows pile up.
@pytest.mark.sampled(every=40)
@pytest.mark.parametrize("part", range(40))
def test_a_store_equals_its_twin_that_never_saw_the_revoked_sagas(tmp_path: Path, part: int, *, full: bool) -> None:
    store = MemoryStore()
    with Countermand(settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        figures = run_histories(Application(sagas, store), store, histories=50 if full else 8, part=part)

    assert figures["compensated"]


def test_a_shipped_order_stays_paid_and_any_other_is_undone(tmp_path: Path, *, full: bool) -> None:
    shop = Shop()
    figures = Counter[str]()
    tools = (shop.place, shop.pay, shop.pay_later, shop.fill, shop.check_out, shop.check_out_unanswered)
    with Countermand(*tools, settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:

        @seed(0)
        class BoundMachine(OrderMachine):
            def __init__(self) -> None:
                super().__init__(sagas, shop, figures)

        run_state_machine_as_test(BoundMachine, settings=limits_for(100 if full else 15))

    print(dict(figures))  # noqa: T201 - the figures of a run
    assert figures.keys() == {"compensated", "conflict", "needs_attention"}
