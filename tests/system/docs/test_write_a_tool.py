"""Runs the files shown in docs/guides/write-a-tool.md and docs/guides/sql-tools.md."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[3] / "docs/guides"
TEXT = (DOCS / "write-a-tool.md").read_text("utf-8") + (DOCS / "sql-tools.md").read_text("utf-8")
FILES = dict(re.findall(r"```python\n# (\w+\.py)\n(.*?)```", TEXT, re.DOTALL))


MORE = """
import pytest
from temporalio.worker import Worker

from countermand import PlannedStep, SagaState
from shelf import SHELF
from shelf_workflow import Relabel

pytestmark = pytest.mark.asyncio


async def test_the_workflow_commits(saga_env):
    client = saga_env.client
    async with Worker(client, task_queue="relabel", workflows=[Relabel]):
        await client.execute_workflow(Relabel.run, "maps", id="relabel", task_queue="relabel")
    assert SHELF.labels["B"] == "maps"


async def test_a_refusal_restores_the_old_label(saga_env):
    SHELF.labels["A"] = "books"
    steps = [PlannedStep(tool="put_label", args={"shelf": shelf, "text": "maps"}) for shelf in "AX"]

    assert (await saga_env.run_plan(*steps)).state is SagaState.COMPENSATED
    assert SHELF.labels["A"] == "books"
"""
"""Tests for the files that the page shows without a test."""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    (tmp_path / "test_more.py").write_text(MORE)
    return tmp_path


def test_every_python_block_is_a_file_that_runs() -> None:
    assert TEXT.count("```python\n") == len(FILES)


@pytest.mark.full_only(like="test_a_script_runs")
def test_the_files_on_the_pages_work(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COUNTERMAND_TOOLS", "shelf_tools:TOOLS,stock_tools:TOOLS")
    program = [sys.executable, "-m", "pytest", "-q"]
    ran = subprocess.run(program, cwd=folder, capture_output=True, text=True, timeout=400, check=False)

    assert ran.returncode == 0, ran.stdout + ran.stderr
    assert "4 passed" in ran.stdout
