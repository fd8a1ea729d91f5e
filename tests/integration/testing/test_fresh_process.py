"""After a kill, ``countermand check`` runs the undos in a process that has made none of the calls."""

import subprocess
import sys
from pathlib import Path

import pytest

APP = '''
from pathlib import Path

from langchain.agents import create_agent
from langgraph.config import get_config

from countermand import Countermand, compensable, restorable
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep

ROWS = Path("rows")
ROWS.mkdir(exist_ok=True)
remembered = {{}}


def rows():
    return {state}


def cancel(call):
    if name := {lookup}:
        (ROWS / name).unlink(missing_ok=True)
        remembered.pop(name, None)


@compensable(undo=cancel, refusals=())
def book(city: str) -> str:
    """Book."""
    remembered[city] = city
    (ROWS / city).write_text("booked for {{user_id}} at {{shop}}".format(**get_config()["configurable"]))
    return city


@restorable(
    read=lambda call: {{"status": (ROWS / call.args["city"]).read_text()}},
    write=lambda call: (ROWS / call.args["city"]).write_text(call.value["status"]),
    sets=lambda call: {{"status": "paid"}},
    locks="city:{{args.city}}",
)
def pay(city: str) -> None:
    """Pay."""
    (ROWS / city).write_text("paid")


steps = [ScriptStep(calls=[ScriptCall(tool=tool, args={{"city": "Oslo"}})]) for tool in ("book", "pay")]
model = ScriptedModel(steps=[*steps, ScriptStep(say="Done.")])
agent = Countermand(name="trips").wrap(create_agent(model, [book, pay]))
'''

IN_FILES = "{row.name: row.read_text() for row in ROWS.iterdir()}"
FROM_MEMORY = "remembered.get(call.result)"


def checked(folder: Path, *, state: str, lookup: str) -> subprocess.CompletedProcess[str]:
    (folder / "app.py").write_text(APP.format(state=state, lookup=lookup))
    command = [sys.executable, "-m", "countermand", "check", "app:agent", "-m", "Oslo", "--state", "app:rows"]
    return subprocess.run(
        [*command, "--configurable", "shop=7", "--fault", "kill", "--yes"],
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


@pytest.mark.parametrize(("lookup", "verdict"), [(FROM_MEMORY, "FAILED"), ("call.result", "PASSED")])
def test_an_undo_that_depends_on_memory_fails(tmp_path: Path, lookup: str, verdict: str) -> None:
    result = checked(tmp_path, state=IN_FILES, lookup=lookup)

    assert f"{verdict} kill at book(city='Oslo')" in result.stdout, result.stdout + result.stderr
    assert "Not tested" not in result.stdout
    assert result.returncode == (verdict == "FAILED")


def test_providers_that_are_variables_keep_their_undos_and_it_says_so(tmp_path: Path) -> None:
    result = checked(tmp_path, state=f"[{IN_FILES}, remembered]", lookup=FROM_MEMORY)

    assert result.returncode == 0, result.stdout + result.stderr
    assert "PASSED kill" not in result.stdout
    assert "SKIPPED kill\n    Not tested: the undos of book, pay in a fresh process, since it reads" in result.stdout
