"""An application for ``--graph``: it books each word of a message as a file in the current folder."""

import os
import signal
import threading
from datetime import timedelta
from pathlib import Path

from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import interrupt

from countermand import Call, Countermand, ToolRefused, compensable

_SIGNALS = {"crash": signal.SIGKILL, "stop": signal.SIGINT}
"""The first process that reads such a word sends itself the signal, and never gets further."""


def cancel(call: Call) -> None:
    Path(f"{call.args['what']}.booked").unlink(missing_ok=True)


@compensable(undo=cancel)
def book(what: str) -> None:
    if what == "car":
        raise ToolRefused("no cars left")
    with Path(f"{what}.booked").open("x") as booking:
        booking.write(str(os.getpid()))


sagas = Countermand(book, lease=timedelta(seconds=10))


def clerk(state: MessagesState) -> MessagesState:
    for word in state["messages"][-1].text.split():
        if word not in _SIGNALS:
            book(interrupt("What else?") if word == "more" else word)
        elif not Path(word).exists():
            Path(word).touch()
            os.kill(os.getpid(), _SIGNALS[word])
            threading.Event().wait()
    return {"messages": [AIMessage(f"You began with {state['messages'][0].text}.")]}


agent = StateGraph(MessagesState).add_node(clerk).add_edge(START, "clerk").compile()
