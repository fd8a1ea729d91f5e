"""Runs the documentation's scripts, and follows the tutorial."""

import asyncio
import os
import re
import runpy
import subprocess
import sys
import uuid
from collections.abc import Iterable
from pathlib import Path

import pytest
from temporalio.client import Client

from countermand.cli.terminal.console import ERROR, USAGE
from tests.support.own_graphs import settings_for
from tests.unit.docs.blocks import ROOT, Block, blocks_of, pages

SCRIPTS = [block for page in pages() for block in blocks_of(page) if block.kind == "python" and not block.file_name]


@pytest.fixture(autouse=True)
def _in_an_empty_folder(temporal_local: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for variable, value in settings_for(temporal_local, tmp_path).environment.items():
        monkeypatch.setenv(variable, value)
    # All scripts have the same default name, and the workers of earlier ones may still run in this process.
    monkeypatch.setenv("COUNTERMAND_TASK_QUEUE", f"docs-{uuid.uuid4().hex[:8]}")
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda block: block.place)
async def test_a_script_runs(script: Block, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "script.py").write_text(script.text)

    variables = await asyncio.to_thread(runpy.run_path, "script.py", run_name="__main__")
    if "sagas" in variables:
        variables["sagas"].close()

    if script.place.startswith("README.md"):
        assert f"quickstart.py\n{capsys.readouterr().out}```" in (ROOT / "README.md").read_text("utf-8")


def follow(blocks: Iterable[Block]) -> int:
    """Write the files and run the commands; returns how many outputs were compared."""
    outputs = 0
    for block in blocks:
        if block.file_name:
            Path(block.file_name).write_text(block.text, "utf-8")
        for command, shown in re.findall(r"^\$ (.*)\n([^$]*)", block.text, re.MULTILINE):
            ran = subprocess.run(["/bin/sh", "-c", command], capture_output=True, text=True, check=False)
            # A command that shows no output has nothing else by which its failure would be noticed.
            assert shown or ran.returncode not in {ERROR, USAGE}, ran
            for part in shown.strip().split("…"):
                assert part in " ".join(ran.stdout.split()), ran
            outputs += bool(shown)
    return outputs


@pytest.mark.full_only(like="test_a_script_runs")
def test_the_tutorial_works_to_its_end() -> None:
    assert follow(blocks_of(ROOT / "docs/tutorial.md")) == 7


def write_the_tutorial(changed: dict[str, str]) -> None:
    files = {block.file_name: block.text for block in blocks_of(ROOT / "docs/tutorial.md") if block.file_name}
    for name, text in (files | changed).items():
        Path(name).write_text(text, "utf-8")


def test_check_runs_no_tool_unless_somebody_has_agreed() -> None:
    write_the_tutorial({})
    command = [sys.executable, "-m", "countermand", "check", "app:agent", "-m", "flight"]

    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)

    assert (ran.returncode, "will really run" in ran.stderr, Path("agency.db").exists()) == (2, True, False)


@pytest.mark.full_only(like="test_a_script_runs")
def test_a_run_of_the_tutorials_agent_with_a_real_model_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    """SmolLM2-1.7B-Instruct, on llama.cpp, was asked for a flight, a hotel and a car."""
    files = {"model.py": 'model = "openai:smollm2"'}
    files["test_it.py"] = f"def test_it(replay): replay('app:agent', {str(Path(__file__).with_name('smollm2.json'))!r})"
    write_the_tutorial(files)
    monkeypatch.delenv("OPENAI_API_KEY", raising=False)

    ran = subprocess.run([sys.executable, "-m", "pytest", "-q"], capture_output=True, text=True, check=False)

    assert ran.returncode == 0, ran.stdout
    assert not Path("agency.db").exists()
