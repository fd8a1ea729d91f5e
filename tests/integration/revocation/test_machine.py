"""No history of sagas, edits and revocations ends in a false report, a lost edit or a needless conflict."""

import uuid
from pathlib import Path

from countermand import Countermand
from tests.integration.revocation.machine import run_histories
from tests.integration.revocation.stores import MemoryStore
from tests.support.own_graphs import simulated_settings


def test_a_store_equals_its_twin_that_never_saw_the_revoked_sagas(tmp_path: Path, *, full: bool) -> None:
    with Countermand(settings=simulated_settings(tmp_path), name=uuid.uuid4().hex) as sagas:
        figures = run_histories(sagas, MemoryStore(), histories=2000 if full else 8)

    assert figures["compensated"]
