"""The recorded runs, and the packages of their benchmarks."""

import json
import subprocess
import sys
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from uv import find_uv_bin

from countermand.testing import ScriptedModel

Run = dict[str, Any]
"""Its ``messages`` have a ``role`` and ``content``. A model's may have ``calls``, each with ``id``, ``name`` and
``args``. A tool's has the ``id`` of its call, and ``error``."""

TAU2_DATABASE = "data/tau2/domains/retail/db.json"
_TAU2_SPLITS = "data/tau2/domains/retail/split_tasks.json"
_TAU2_RUNS = (
    "web/leaderboard/public/submissions/toolorchestra_nvidia_2025-12-02/trajectories/"
    "toolorchestra_retail_gpt-5_1trial.json"
)


def read_runs(path: Path) -> list[Run]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


def read_solved_tau2_runs(clone: Path) -> list[Run]:
    """The conversations of the split ``train`` that have solved their task, from a clone of tau2-bench."""
    if not (clone / _TAU2_RUNS).exists():
        sys.exit(f"{clone} does not have the recorded runs: run 'git checkout 1b67be78' in a clone of tau2-bench")
    tasks = json.loads((clone / _TAU2_SPLITS).read_bytes())["train"]
    simulations = json.loads((clone / _TAU2_RUNS).read_bytes())["simulations"]
    solved = [each for each in simulations if each["task_id"] in tasks and each["reward_info"]["reward"] == 1]
    return [{"messages": [*map(_from_tau2, each["messages"])]} for each in solved]


def _from_tau2(message: dict[str, Any]) -> dict[str, Any]:
    converted = {"role": message["role"], "content": message["content"]}
    if message["role"] == "tool":
        # These recordings have no field for an error. tau2 begins the text of each with this word.
        return converted | {"id": message["id"], "error": message["content"].startswith("Error")}
    if calls := message.get("tool_calls"):
        converted["calls"] = [{"id": call["id"], "name": call["name"], "args": call["arguments"]} for call in calls]
    return converted


def calls_of(run: Run) -> list[dict[str, Any]]:
    return [call for message in run["messages"] for call in message.get("calls") or ()]


def model_of(run: Run) -> ScriptedModel:
    return ScriptedModel.from_messages(map(_as_langchain, run["messages"]))


def _as_langchain(message: dict[str, Any]) -> dict[str, Any]:
    if message["role"] == "tool":
        status = "error" if message["error"] else "success"
        return {"role": "tool", "content": message["content"], "tool_call_id": message["id"], "status": status}
    return {"role": message["role"], "content": message["content"], "tool_calls": message.get("calls")}


def benchmark_module(name: str) -> Any:  # noqa: ANN401 - not installed where types are checked
    """Import a module of a benchmark's package."""
    _install()
    return import_module(name)


@cache
def _install() -> None:
    folder, pins = Path(sys.prefix) / "recorded-benchmarks", Path(__file__).with_name("requirements.txt")
    options = ["--quiet", "--no-deps", "--python", sys.executable, "--target", str(folder), "-r", str(pins)]
    subprocess.run([find_uv_bin(), "pip", "install", *options], check=True)  # noqa: S603 - pinned packages
    sys.path.append(str(folder))
