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


def read_runs(path: Path) -> list[Run]:
    return [json.loads(line) for line in path.read_bytes().splitlines()]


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
