"""Workers of a batch that kill themselves at random moments. Their provider is a folder: each booking is a file.

``python -m tests.system.application.batch_app NAME FOLDER KILLS`` replaces each worker that dies.
"""

import itertools
import os
import signal
import sys
import threading
import uuid
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Any

from langchain.agents import create_agent

from countermand import Call, Countermand, StepContext, compensable
from tests.system.application.held_app import Planner

GRAPH = "clerk"
ITEMS = ("car", "flight", "hotel")
_WORKERS = 3

_draw = Random()  # noqa: S311 - not a secret
_calls = itertools.count(1)
_fatal_call: list[int] = []


def _travel() -> None:
    """The network's latency, during which a kill may strike."""
    threading.Event().wait(_draw.uniform(0, 0.05))


def _book(path: str) -> str:
    if [next(_calls)] == _fatal_call:
        threading.Timer(_draw.uniform(0, 0.3), os.kill, (os.getpid(), signal.SIGKILL)).start()
    _travel()
    Path(path).touch()
    _travel()
    return path


def _find(call: Call) -> str | None:
    return next(map(str, Path(call.args["what"]).parent.glob(f"*.{call.key}.*")), None)


def _cancel(call: Call) -> None:
    if booking := _find(call):
        Path(booking).unlink()


@compensable(undo=_cancel, undo_by="key", refusals=())
def keyed(what: str, idempotency_key: str) -> str:
    """Book once for each key."""
    return _book(f"{what}.{idempotency_key}.once")


@compensable(
    undo=_cancel,
    probe=_find,
    probe_by="key",
    lands_within=timedelta(seconds=2),
    visible_within=timedelta(seconds=2),
    # The attempt of a killed worker counts as running for this long.
    timeout=timedelta(seconds=5),
    refusals=(),
)
def probed(what: str, call: StepContext) -> str:
    """Book each time."""
    return _book(f"{what}.{call.key}.{uuid.uuid4().hex}")


def _bookings(folder: str) -> list[list[tuple[str, dict[str, str]]]]:
    tools = itertools.cycle(("keyed", "probed"))
    return [[(tool, {"what": f"{folder}/{item}"})] for tool, item in zip(tools, ITEMS, strict=False)]


def _work(name: str, *, is_doomed: bool) -> None:
    _draw.seed()
    _fatal_call[:] = [_draw.randint(1, 12)] * is_doomed
    agent: Any = create_agent(Planner(plan=_bookings), [keyed, probed])
    with Countermand(keyed, probed, name=name) as sagas:
        sagas.serve(agent, name=GRAPH)
        signal.pause()


def _keep_running(name: str, folder: Path, kills: int) -> None:
    """Forking saves the workers' imports. Each death leaves a file."""
    for number in itertools.count():
        if number >= _WORKERS:
            pid, _ = os.wait()
            (folder / f"{pid}.killed").touch()
        if os.fork() == 0:
            _work(name, is_doomed=number < kills)


if __name__ == "__main__":
    _keep_running(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
