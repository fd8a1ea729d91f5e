"""``replay check`` reports a change that would break running sagas, with its command and field."""

import json
from pathlib import Path

import pytest
from pydantic import BaseModel, ConfigDict

from tests.integration.testing.replay.make_bundles import FOLDER
from tests.support.changed_tree import Change, copy_with, run_in


class Break(BaseModel):
    """A change of workflow code, and the difference that ``replay check`` must report for a bundle."""

    model_config = ConfigDict(frozen=True)

    bundle: str
    change: Change
    command: str
    field: str | None = None
    message: str


BREAKS = {
    "a refund of another amount": Break(
        bundle="revoked",
        change=Change(
            file="saga/execution/activity_calls.py",
            old="result=given.result,",
            new='result={**(given.result or {}), "total": {"amount": 1, "currency": "usd"}},',
        ),
        command="activity step:4:undo (refund_payment)",
        field="result.total.amount",
        message="result.total.amount is 6700 in the history, 1 in the code",
    ),
    "swapped compensations": Break(
        bundle="cancelled",
        change=Change(
            file="saga/execution/rollback.py",
            old="in reversed(later) if",
            new="in later if",
        ),
        command="activity step:3:undo (void_or_refund_payment)",
        message="issues activity step:2:undo (release_stock) instead, which the history has at event",
    ),
    "a removed activity": Break(
        bundle="committed",
        change=Change(
            file="saga/execution/step_runner.py",
            old="step.result = await call_forward(step, max_attempts=self._ledger.options.max_attempts)",
            new='step.result = {} if step.tool.name == "send_confirmation" else '
            "await call_forward(step, max_attempts=self._ledger.options.max_attempts)",
        ),
        command="(send_confirmation)",
        message="the code issues child workflow residuals/golden-committed (ResidualsWorkflow) instead",
    ),
}


@pytest.mark.parametrize("name", BREAKS)
def test_a_change_that_would_break_running_sagas_is_reported(name: str, tmp_path: Path) -> None:
    changed = BREAKS[name]
    copy_with([changed.change], tmp_path)

    result = run_in(tmp_path, "countermand", "replay", "check", "--json", str(FOLDER / f"{changed.bundle}.json"))

    assert result.returncode == 1, result.stdout + result.stderr
    (divergences,) = json.loads(result.stdout).values()
    assert changed.command in divergences[0]["command"]
    assert divergences[0]["field"] == changed.field
    assert changed.message in divergences[0]["message"]
    assert divergences[0]["event"]
    assert "workflow.patched()" in result.stderr
