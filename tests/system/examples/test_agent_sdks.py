"""Agents of other SDKs: their calls are steps of the transaction around the run."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize("program", ["openai_agents_order.py", "pydantic_ai_order.py"])
def test_an_agents_order_is_undone_when_its_last_call_fails_and_kept_otherwise(program: str, tmp_path: Path) -> None:
    ran = subprocess.run(
        [sys.executable, EXAMPLES / program], capture_output=True, text=True, timeout=300, check=False, cwd=tmp_path
    )

    assert ran.returncode == 0, ran.stderr
    # Temporal's SDK also writes warnings to standard output.
    failed, placed = [json.loads(line) for line in ran.stdout.splitlines() if line.startswith("{")]
    assert (failed["state"], failed["in effect"]) == ("compensated", 0)
    assert (placed["state"], placed["answer"], placed["in effect"]) == ("committed", "Your order is placed.", 3)
