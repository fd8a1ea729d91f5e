"""No history of sagas, edits and revocations ends in a false report, a lost edit or a needless conflict."""

import uuid
from pathlib import Path

import pytest

from countermand import Countermand
from tests.integration.saga.revocation.application import Application
from tests.integration.saga.revocation.machine import run_histories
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
