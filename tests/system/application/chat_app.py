"""A chat whose process kills itself at a given moment. Its provider is a folder: each booking is a file."""

import json
import os
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path

from langchain.agents import create_agent
from langgraph.checkpoint.sqlite import SqliteSaver

from countermand import Call, Countermand, SagaRolledBack, compensable
from tests.support.chats import Chat
from tests.support.own_graphs import Obedient

PROMPT = timedelta(milliseconds=100)
moments_left: list[int] = []


@contextmanager
def _dangerous() -> Generator[None]:
    """Two of the moments at which a victim may die: before and after an effect or an undo."""
    _reach_moment()
    yield
    _reach_moment()


def _reach_moment() -> None:
    if moments_left and not moments_left.pop():
        os.kill(os.getpid(), signal.SIGKILL)


def _cancel(call: Call) -> None:
    with _dangerous():
        Path(call.args["what"]).unlink(missing_ok=True)


def _find(call: Call) -> str | None:
    return call.args["what"] if Path(call.args["what"]).exists() else None


@compensable(undo=_cancel, probe=_find, lands_within=PROMPT, visible_within=PROMPT, refusals=())
def rent(what: str) -> str:
    with _dangerous():
        Path(what).touch(exist_ok=False)
    return what


@compensable(undo=_cancel, probe=_find, lands_within=PROMPT, visible_within=PROMPT, approval="always", refusals=())
def rent_if_approved(what: str) -> str:
    Path(what).touch(exist_ok=False)
    return what


@contextmanager
def open_chat(sagas: Countermand, folder: Path) -> Generator[Chat]:
    with SqliteSaver.from_conn_string(str(folder / "threads.db")) as saver:
        graph = create_agent(Obedient(script=()), [rent, rent_if_approved], checkpointer=saver)
        yield Chat(sagas.wrap(graph, on_fork="undo"))


def _serve_victims() -> None:
    """Fork a victim for each line of the input, which saves its imports, and answer with its exit code."""
    for line in sys.stdin:
        folder, survives, *action = json.loads(line)
        if (victim := os.fork()) == 0:
            moments_left[:] = range(survives + 1)
            with (
                Countermand(name="chat", lease=timedelta(seconds=5)) as sagas,
                open_chat(sagas, Path(folder)) as chat,
                suppress(LookupError, SagaRolledBack),
            ):
                chat.act(*action)
            os._exit(0)
        os.write(1, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(victim, 0)[1]))


if __name__ == "__main__":
    _serve_victims()
