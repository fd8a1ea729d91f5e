"""The time of the README's example and of one replay test, each in a new process and without running servers.

``--against`` names the Python of another checkout, such as 0.5's, and runs both in turns. Each records its own bundle.
The test runs the real tool, and judges its undo by the provider's state.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import median

APP = '''
from langchain.agents import create_agent

from countermand import Countermand, compensable
from countermand.testing import ScriptedModel

rows = set()

@compensable(undo=UNDO, refusals=())
def book(item: str) -> str:
    """Book an item."""
    rows.add(item)
    return item

sagas = Countermand(name="travel")
agent = sagas.wrap(create_agent(ScriptedModel.calling("book", {"item": "flight"}, {"item": "hotel"}), [book]))
'''

TEST = """
import app

def test_trip(replay):
    replay(app.agent, "trip.json", state=lambda: sorted(app.rows){options})
"""


@dataclass(frozen=True)
class Checkout:
    """An installation of Countermand, and a folder to work in."""

    python: str
    folder: Path

    @property
    def root(self) -> Path:
        """The checkout, which has the Python in ``.venv/bin``."""
        return Path(self.python).absolute().parents[2]

    def run(self, *arguments: str, **variables: str) -> float:
        """Run Python, and return its seconds."""
        # An installed package has compiled modules.
        inherited = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
        environment = inherited | {"COUNTERMAND_STATE_FOLDER": str(self.folder / "state")} | variables
        began = time.perf_counter()
        subprocess.run([self.python, *arguments], cwd=self.folder, env=environment, capture_output=True, check=True)  # noqa: S603 - our own programs
        return time.perf_counter() - began

    def record(self) -> None:
        """Write the application, its bundle and its test."""
        is_of_version_05 = 'version = "0.5' in (self.root / "pyproject.toml").read_text()
        undo = "lambda result: rows.discard(result)" if is_of_version_05 else "lambda call: rows.discard(call.result)"
        (self.folder / "app.py").write_text(APP.replace("UNDO", undo))
        graph = ("--graph", "app:agent")
        self.run("-m", "countermand", "chat", *graph, "--session", "trip", "-m", "Go", COUNTERMAND_RECORD_RUNS="1")
        self.run("-m", "countermand", "replay", "record", "trip/t1", *graph, "-o", "trip.json")
        self.run("-m", "countermand", "down")
        (self.folder / "test_trip.py").write_text(TEST.format(options=', real=["*"]' if is_of_version_05 else ""))

    def measure(self) -> dict[str, float]:
        """The seconds of one round."""
        with tempfile.TemporaryDirectory() as empty:
            quickstart = self.run(str(self.root / "examples" / "quickstart.py"), COUNTERMAND_STATE_FOLDER=empty)
            self.run("-m", "countermand", "down", COUNTERMAND_STATE_FOLDER=empty)
        return {"quickstart": quickstart, "replay_test": self.run("-m", "pytest", "-q")}


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--against", required=True, metavar="PYTHON", help="the Python of another checkout")
    parser.add_argument("--quick", action="store_true", help="run fewer rounds")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as first, tempfile.TemporaryDirectory() as second:
        ours = Checkout(sys.executable, Path(first))
        theirs = Checkout(options.against, Path(second))
        ours.record()
        theirs.record()
        _warm_up, *rounds = ((ours.measure(), theirs.measure()) for _ in range(3 if options.quick else 6))

    figures: dict[str, float] = {}
    for name in ("quickstart", "replay_test"):
        figures[f"{name}_s"] = median(own[name] for own, _ in rounds)
        figures[f"{name}_against_s"] = median(other[name] for _, other in rounds)
        figures[f"{name}_ratio"] = median(own[name] / other[name] for own, other in rounds)
    print(
        json.dumps(figures) if options.json else "\n".join(f"{name:24}{value:>6.2f}" for name, value in figures.items())
    )


if __name__ == "__main__":
    main()
