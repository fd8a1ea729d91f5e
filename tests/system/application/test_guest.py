"""Countermand is a guest in the user's process."""

import os
import subprocess
import sys
from pathlib import Path

from temporalio.client import Client

from tests.support.environments import uv
from tests.support.own_graphs import settings_for

PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from langchain.agents import create_agent
from langgraph.checkpoint.memory import InMemorySaver

def attributes():
    modules = [module for module in sys.modules.copy().values() if type(module) is type(sys)]
    classes = [value for module in modules for value in [*vars(module).values()] if issubclass(type(value), type)]
    members = (((owner, name), value) for owner in modules + classes for name, value in [*vars(owner).items()])
    # A package keeps its own state in private variables, such as the time of its last checkpoint.
    return {place: value for place, value in members if not (place[1][0] == "_" and isinstance(value, int | None))}

before = attributes()

from countermand import Countermand, SagaRolledBack, irreversible
from tests.support.own_graphs import GO, THREAD, Desk

@irreversible(refusals=())
def pay() -> str:
    return "paid"

sagas, desk = Countermand(name="guest"), Desk()
with suppress(SagaRolledBack):
    sagas.wrap(desk.agent("book:seat", "book:car")).invoke(GO)
waits = sagas.wrap(desk.agent("pay:", tools=[pay], checkpointer=InMemorySaver())).invoke(GO, THREAD)
changed = [(owner.__name__, name) for (owner, name), value in before.items() if vars(owner).get(name) is not value]
print(desk.cancelled, "__interrupt__" in waits, changed)
"""


def test_it_replaces_no_attribute_of_another_package_and_exits_quietly(temporal_local: Client, tmp_path: Path) -> None:
    variables = os.environ | settings_for(temporal_local, tmp_path).environment
    command, root = [sys.executable, "-c", PROGRAM], Path(__file__).parents[3]

    ran = subprocess.run(command, env=variables, cwd=root, capture_output=True, text=True, check=False)

    assert (ran.stdout, "Traceback" in ran.stderr) == ("[0] True []\n", False), ran.stderr


def test_gevent_is_refused_before_any_effect(tmp_path: Path) -> None:
    uv("pip", "install", "--python", sys.executable, "--target", tmp_path, "gevent")
    program = "import gevent.monkey as m; m.patch_all(); import countermand; countermand.Countermand().transaction()"

    ran = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)

    assert "CountermandError: gevent's monkey patching is not supported" in ran.stderr.splitlines()[-1]
