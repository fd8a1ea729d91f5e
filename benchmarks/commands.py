"""The commands that only read, against a process that only imports Temporal's client; a help against the main help.

Each is a new process, and the servers are already running. The commands and their peers alternate.
The batch has ended, so no worker serves its graph.
"""

import json
import sys
from collections import defaultdict
from time import perf_counter

from project import COUNTERMAND, Rounds, main, run, run_batch

LINES = 50
"""The sagas that one page of ``saga list`` shows."""

PEERS = {
    "saga_list": "import",
    "saga_show": "import",
    "batch_status": "import",
    "batch_run_help": "help",
    "floor": "import",
}

LIBRARIES = "import gc; gc.disable(); import temporalio.client, sqlalchemy.orm, pydantic_settings, cyclopts, rich.table"
"""The floor: what a command that reads has to import besides our own code."""


def seconds_of(command: tuple[str, ...]) -> float:
    began = perf_counter()
    run(*command)
    return perf_counter() - began


def measure(quick: bool) -> Rounds:
    run_batch("orders", LINES)
    saga = json.loads(run(*COUNTERMAND, "saga", "list", "--json"))[0]["id"]
    commands = {
        "import": (sys.executable, "-c", "import temporalio.client"),
        "floor": (sys.executable, "-c", f"{LIBRARIES}; import os; os._exit(0)"),
        "saga_list": (*COUNTERMAND, "saga", "list"),
        "saga_show": (*COUNTERMAND, "saga", "show", saga),
        "batch_status": (*COUNTERMAND, "batch", "status", "orders"),
        "help": (*COUNTERMAND, "--help"),
        "batch_run_help": (*COUNTERMAND, "batch", "run", "--help"),
    }
    _warm_up, *measured = (
        {name: seconds_of(command) for name, command in commands.items()} for _ in range(3 if quick else 8)
    )

    rounds = defaultdict[str, list[float]](list)
    for seconds in measured:
        for name, value in seconds.items():
            rounds[f"{name}_s"].append(value)
        for name, peer in PEERS.items():
            rounds[f"{name}_ratio"].append(seconds[name] / seconds[peer])
    return rounds


if __name__ == "__main__":
    main(__doc__, measure)
