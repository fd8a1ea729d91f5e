"""Processes that make random calls on a real server and then fail, while a person edits the same objects.

Faults strike at the HTTP requests of the example's tools: a person edits just before one, its answer is lost, or the
process is killed. A run is a file ``NAME.request``, and what has happened in it is written to ``NAME.log``.
"""

import itertools
import logging
import os
import signal
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from random import Random
from typing import Literal

import httpx
from pydantic import BaseModel

from countermand import Countermand, SagaRolledBack
from tests.system.tools.restorable.sites import SITES, Site, State, example_of

_PROCESSES = 3

Moment = Literal["between calls", "during a call", "between an undo's read and its write", "during an undo"]


class Event(BaseModel):
    """A line of a run's log."""

    saga: str = ""
    call: str = ""
    fault: Literal["lost answer", "kill"] | None = None
    edited: State = {}
    when: Moment = "between calls"


def application(site: Site) -> Countermand:
    return Countermand(*example_of(site).TOOLS, name=site.example, lease=timedelta(seconds=3))


class _Run:
    def __init__(self, site: Site, request: Path) -> None:
        self.name = request.stem
        self._site = site
        self._log = request.with_suffix(".log")
        self._draw = Random(self.name)  # noqa: S311 - not a secret
        self._texts = (f"text {number}" for number in itertools.count())
        self._edits_between_calls = self._draw.choice((0, 0.3, 0.6))
        self._edits_at_requests = self._draw.choice((0, 0, 0.1))
        self._lost_answers = self._draw.choice((0, 0, 0.25))
        self._kills = self._draw.choice((0, 0, 0, 0.06))
        self._is_calling = False
        # Undos run in other threads, and no kill may come between an edit and its line in the log.
        self._one_at_a_time = threading.RLock()

    def make(self, sagas: Countermand) -> None:
        tools = {tool.name: tool for tool in example_of(self._site).TOOLS}
        with suppress(SagaRolledBack), sagas.transaction() as saga:
            self._note(Event(saga=saga.id))
            for _ in range(self._draw.randint(1, 4)):
                name, args = self._site.call(self.name, self._draw, next(self._texts))
                self._note(Event(call=f"{name} {args}"))
                self._is_calling = True
                try:
                    tools[name].invoke(args)
                finally:
                    self._is_calling = False
                self._may_edit(self._edits_between_calls, "between calls")
            raise LookupError("a later step fails")

    def before_request(self, request: httpx.Request) -> None:
        in_undo: Moment = "during an undo" if request.method == "GET" else "between an undo's read and its write"
        self._may_edit(self._edits_at_requests, "during a call" if self._is_calling else in_undo)

    def after_request(self, request: httpx.Request) -> None:
        with self._one_at_a_time:
            if self._draw.random() < self._kills:
                self._note(Event(fault="kill"))
                os.kill(os.getpid(), signal.SIGKILL)
            if self._draw.random() < self._lost_answers / (3 if request.method == "GET" else 1):
                self._note(Event(fault="lost answer", call=f"{request.method} {request.url.path}"))
                raise httpx.ReadTimeout("the answer was lost")

    def _may_edit(self, chance: float, when: Moment) -> None:
        with self._one_at_a_time:
            if self._draw.random() < chance:
                edited = self._site.edit(self.name, self._draw, f"their {next(self._texts)}")
                self._note(Event(edited=edited, when=when))

    def _note(self, event: Event) -> None:
        with self._log.open("a") as log:
            log.write(event.model_dump_json(exclude_defaults=True) + "\n")


def _work(site: Site, folder: Path) -> None:
    runs: list[_Run] = []

    def runs_of(request: httpx.Request) -> list[_Run]:
        """The current run, if the request is its own. The process also helps to undo those of others."""
        return [run for run in runs[-1:] if run.name in request.url.path.split("/")]

    def before(request: httpx.Request) -> None:
        for run in runs_of(request):
            run.before_request(request)

    def after(response: httpx.Response) -> None:
        for run in runs_of(response.request):
            run.after_request(response.request)

    example_of(site).api.event_hooks = {"request": [before], "response": [after]}
    with application(site) as sagas:
        for request in sorted(folder.glob("*.request")):
            with suppress(FileNotFoundError):
                request.unlink()
                runs.append(_Run(site, request))
                runs[-1].make(sagas)


def _keep_running(site: type[Site], folder: Path) -> None:
    """Replace each process that is killed. Forking saves their imports."""
    logging.disable()
    example_of(site())
    running = 0
    while (waiting := len([*folder.glob("*.request")])) or running:
        if running < min(waiting, _PROCESSES):
            if os.fork() == 0:
                _work(site(), folder)
                os._exit(0)
            running += 1
        else:
            _, status = os.wait()
            assert os.waitstatus_to_exitcode(status) in {0, -signal.SIGKILL}
            running -= 1


if __name__ == "__main__":
    _keep_running(SITES[sys.argv[1]], Path(sys.argv[2]))
