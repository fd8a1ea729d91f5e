"""``find_divergences`` reports a change that would break running sagas, with its command and field."""

import json
from pathlib import Path

import pytest

from tests.support.breaking_changes import BREAKS
from tests.support.changed_tree import copy_with, run_in


@pytest.mark.sampled(every=3)
@pytest.mark.parametrize("name", BREAKS)
def test_a_change_that_would_break_running_sagas_is_reported(name: str, current_release: Path, tmp_path: Path) -> None:
    changed = BREAKS[name]
    history = current_release / "histories" / f"{changed.history}.json"
    copy_with([changed.change], tmp_path)

    result = run_in(tmp_path, "tests.support.histories", str(history))

    assert result.returncode == 1, result.stdout + result.stderr
    divergences = json.loads(result.stdout)
    assert changed.command in divergences[0]["command"]
    assert divergences[0]["field"] == changed.field
    assert changed.message in divergences[0]["message"]
    assert divergences[0]["event"]
