"""An application that kills itself at a given moment. Its provider is a folder: each booking is a file."""

import json
import os
import signal
import sys
import uuid
from contextlib import nullcontext, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from langchain.agents import create_agent
from langchain.agents.middleware import wrap_tool_call
from langgraph.checkpoint.sqlite import SqliteSaver

from countermand import Call, Countermand, Principal, StepContext, compensable
from tests.support.audit.held_appends import HeldAppends
from tests.support.own_graphs import GO, THREAD, Scripted

LEASE = timedelta(seconds=8)
NO_DELAY = timedelta(milliseconds=100)
TIMEOUT = timedelta(seconds=3)
"""The attempt of a killed process counts as running for this long."""
kill_at: list[str] = []


class Case(NamedTuple):
    """``durability`` is None without a checkpointer."""

    tool: str
    call: str
    moment: str
    durability: str | None
    resumed: bool

    @property
    def name(self) -> str:
        return "-".join(map(str, self))


def _reach(moment: str, what: str) -> None:
    if kill_at == [moment, Path(what).name]:
        os.kill(os.getpid(), signal.SIGKILL)


def _book(what: str, key: str, number: str) -> str:
    _reach("begun", what)
    Path(f"{what}.{key}.{number}.booked").touch()
    _reach("landed", what)
    return f"{what}.{key}.{number}.booked"


def _find(call: Call) -> str | None:
    return next(map(str, Path(call.args["what"]).parent.glob(f"*.{call.key}.*.booked")), None)


def _cancel(result: str) -> None:
    with suppress(FileNotFoundError):
        Path(result).rename(f"{result}.cancelled")


def _cancel_by_key(call: Call) -> None:
    if booking := _find(call):
        _cancel(booking)


@compensable(undo=lambda call: _cancel(call.result), refusals=())
def bare(what: str) -> str:
    return _book(what, "", uuid.uuid4().hex)


@compensable(
    undo=lambda call: _cancel(call.result),
    probe=_find,
    probe_by="key",
    lands_within=NO_DELAY,
    visible_within=NO_DELAY,
    timeout=TIMEOUT,
    refusals=(),
)
def probed(what: str, call: StepContext) -> str:
    return _book(what, call.key, uuid.uuid4().hex)


@compensable(
    undo=_cancel_by_key, undo_by="key", lands_within=NO_DELAY, visible_within=NO_DELAY, timeout=TIMEOUT, refusals=()
)
def keyed(what: str, idempotency_key: str) -> str:
    return _book(what, idempotency_key, "once")


@compensable(
    undo=lambda call: _cancel(call.result), lands_within=NO_DELAY, visible_within=NO_DELAY, timeout=TIMEOUT, refusals=()
)
def resent(what: str, idempotency_key: str) -> str:
    return _book(what, idempotency_key, "once")


sagas = Countermand(bare, probed, keyed, resent, name="killed")


@wrap_tool_call
def _around(request: Any, handler: Any) -> Any:
    _reach("before", request.tool_call["args"]["what"])
    answer = handler(request)
    _reach("after", request.tool_call["args"]["what"])
    return answer


def run(application: Countermand, case: Case, folder: Path, *, resume: bool) -> None:
    """Book a flight and a hotel. With a checkpointer, the run pauses once, so that there is a checkpoint to resume."""
    model = Scripted(script=[f"{case.tool}:{folder / what}" for what in ("flight", "hotel")])
    middleware: list[Any] = [_around]
    with SqliteSaver.from_conn_string(str(folder / "threads.db")) if case.durability else nullcontext() as saver:
        agent: Any = create_agent(model, [bare, probed, keyed, resent], middleware=middleware, checkpointer=saver)
        agent = application.wrap(agent, principal=Principal(user=case.name))
        if not resume:
            agent.invoke(GO, THREAD, interrupt_before=["model"] if saver else None)
        agent.invoke(None, THREAD, durability=case.durability)


def _serve_cases() -> None:
    """Fork a victim for each line of the input, which saves its imports, and answer with its exit code."""
    for line in sys.stdin:
        folder, *fields = json.loads(line)
        case = Case(*fields)
        if (victim := os.fork()) == 0:
            kill_at[:] = [case.moment, case.call]
            run(Countermand(name="killed", lease=LEASE), case, Path(folder), resume=False)
            os._exit(1)
        os.write(1, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(victim, 0)[1]))


def _commit_and_die(what: str) -> None:
    sagas.interceptors.append(HeldAppends())
    agent: Any = create_agent(Scripted(script=[f"bare:{what}"]), [bare])
    os.write(1, sagas.wrap(agent).invoke(GO).report.id.encode())
    os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    if len(sys.argv) > 1:
        _commit_and_die(sys.argv[1])
    _serve_cases()
