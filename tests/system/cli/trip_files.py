"""Bookings as files, for a chat; as a program, an own agent that answers one message and is then killed."""

import os
import signal
import sys
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from langchain.agents import create_agent
from langgraph.checkpoint.sqlite import SqliteSaver

from countermand import Call, Countermand, KeepOpenMiddleware, SagaRolledBack, ToolRefused, compensable
from tests.support.models.clerk import clerk_with
from tests.support.models.travel import Obedient
from tests.support.own_graphs import GO, THREAD, Scripted

HOUR = timedelta(hours=1)


def booked(folder: Path) -> list[str]:
    return sorted(path.stem for path in folder.glob("*.booked"))


def _cancel(call: Call) -> None:
    Path(os.environ["TRIP_FOLDER"], f"{call.args['what']}.booked").unlink(missing_ok=True)


@compensable(undo=_cancel, refusals=())
def book(what: str) -> str:
    if what == "car":
        raise ToolRefused("no cars left")
    Path(os.environ["TRIP_FOLDER"], f"{what}.booked").touch()
    return "booked"


def travel_desk() -> object:
    clerk = clerk_with(book, model=Obedient(script=()), middleware=[KeepOpenMiddleware()])
    return Countermand(book, name="travel").wrap(clerk, keep_open=HOUR)


if __name__ == "__main__":
    with SqliteSaver.from_conn_string(f"{os.environ['TRIP_FOLDER']}/threads.db") as saver, suppress(SagaRolledBack):
        model = Scripted(script=[f"book:{sys.argv[1]}"])
        agent: Any = create_agent(model, [book], middleware=[KeepOpenMiddleware()], checkpointer=saver)
        Countermand().wrap(agent, keep_open=HOUR).invoke(GO, THREAD)
    os.kill(os.getpid(), signal.SIGKILL)
