"""An application that kills itself halfway through a plan script. Each booking is a file."""

import os
import signal
import sys
import uuid
from datetime import timedelta
from pathlib import Path
from typing import Any, override

from langchain.agents import create_agent
from langchain_core.callbacks import BaseCallbackHandler
from langgraph.checkpoint.sqlite import SqliteSaver

from countermand import Call, Countermand, compensable
from countermand.agents import plan_script_tool
from countermand.testing import ScriptedModel
from tests.support.own_graphs import GO, THREAD


def _cancel(call: Call[str]) -> None:
    Path(call.result).rename(f"{call.result}.cancelled")


@compensable(undo=_cancel, refusals=())
def book_seat(folder: str) -> str:
    booking = Path(folder) / f"{uuid.uuid4().hex}.booked"
    booking.touch()
    return str(booking)


def run(sagas: Countermand, folder: str, *, resume: bool) -> None:
    """Book three seats with equal calls. Unless it resumes, the process dies after the second."""

    class Killer(BaseCallbackHandler):
        @override
        def on_tool_end(self, output: object, **kwargs: Any) -> None:
            if len([*Path(folder).glob("*.booked")]) == 2:
                os.kill(os.getpid(), signal.SIGKILL)

    model = ScriptedModel.calling("run_plan_script", {"script": f"for _ in range(3): book_seat(folder={folder!r})"})
    with SqliteSaver.from_conn_string(f"{folder}/threads.db") as saver:
        agent: Any = sagas.wrap(create_agent(model, [plan_script_tool(book_seat)], checkpointer=saver))
        if resume:
            agent.invoke(None, THREAD)
        else:
            agent.invoke(GO, {**THREAD, "callbacks": [Killer()]}, durability="sync")


if __name__ == "__main__":
    run(Countermand(name="scripts", lease=timedelta(seconds=20)), sys.argv[1], resume=False)
