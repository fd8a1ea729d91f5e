"""An order that waits for a reviewer. As a program, it answers "ship", and hangs after the shipment."""

import sqlite3
import sys
import threading
import uuid
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.types import Command, interrupt

from countermand import Call, Countermand, Settings, compensable
from tests.support.own_graphs import THREAD, chain


def _remove(call: Call[str]) -> None:
    Path(call.result).unlink()


@compensable(undo=_remove, refusals=())
def act_on_order(folder: str, action: str) -> str:
    """Each call leaves a file of its own."""
    effect = Path(folder, f"{action}.{uuid.uuid4().hex}.effect")
    effect.touch()
    return str(effect)


@contextmanager
def review_graph(folder: Path, settings: Settings, after_action: Callable[[], None]) -> Generator[Any]:
    def review(_state: object) -> None:
        act_on_order(str(folder), interrupt("Ship or refund?"))
        after_action()
        act_on_order(str(folder), "close")

    with (
        Countermand(act_on_order, name="reviews", settings=settings) as sagas,
        closing(sqlite3.connect(folder / "threads.db", check_same_thread=False)) as database,
    ):
        yield sagas.wrap(chain(review, checkpointer=SqliteSaver(database)))


def _hang() -> None:
    print("shipped", flush=True)  # noqa: T201 - the test waits for it
    threading.Event().wait()


if __name__ == "__main__":
    with review_graph(Path(sys.argv[1]), Settings(), _hang) as graph:
        graph.invoke(Command(resume="ship"), THREAD)
