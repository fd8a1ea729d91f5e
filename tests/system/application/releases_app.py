"""A trip's application in each of its releases, which ``RELEASE`` chooses. Its provider is the folder ``booked``.

As a program, ``begin`` leaves one saga in each state and waits to be killed; ``finish`` takes them to their ends.
"""

import json
import os
import sys
import threading
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TypedDict

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.graph import START, StateGraph
from langgraph.types import Command

from countermand import Call, Countermand, CountermandError, ToolUnavailable, compensable

RELEASE = os.environ.get("RELEASE", "old")
BOOKED = Path("booked")
OUTAGE = Path("outage")

has_flight = threading.Event()


def _make(item: str) -> str:
    (BOOKED / item).touch(exist_ok=False)
    return item


def cancel(call: Call[str]) -> None:
    if OUTAGE.exists():
        raise ToolUnavailable("the airline is down")
    (BOOKED / call.result).unlink()


if RELEASE == "renamed undo":
    cancel.__name__ = "cancel_flight"


def check_out(call: Call[str]) -> None:
    (BOOKED / call.result).unlink()


if RELEASE == "renamed tool":

    @compensable(undo=cancel, formerly="book_flight", once_per="{args.item}", refusals=())
    def reserve_seat(item: str) -> str:
        """Book a flight."""
        return _make(item)

    fly: Any = reserve_seat
elif RELEASE == "removed tool":
    fly = _make
elif RELEASE == "changed argument":

    @compensable(undo=cancel, refusals=())
    def book_flight(flight_number: str) -> str:
        """Book a flight."""
        return _make(flight_number)

    fly = book_flight
else:

    @compensable(undo=cancel, once_per="{args.item}", refusals=())
    def book_flight(item: str) -> str:
        """Book a flight."""
        return _make(item)

    fly = book_flight


@compensable(undo=check_out, approval="always", refusals=())
def book_suite(item: str) -> str:
    """Book an expensive room."""
    return _make(item)


@compensable(undo=check_out, refusals=())
def book_room(item: str) -> str:
    """Book a room."""
    return _make(item)


class Trip(TypedDict):
    name: str


def flight(trip: Trip) -> None:
    fly(f"{trip['name']} flight")


def hotel(trip: Trip) -> None:
    if trip["name"] == "open" and sys.argv[1] == "begin":
        has_flight.set()
        threading.Event().wait()
    if trip["name"] == "compensating":
        raise LookupError("there is no hotel")
    if trip["name"] == "approval":
        # This node runs again after the approval, and must not book the flight again.
        fly("approval return")
        book_suite("approval hotel")
    else:
        book_room(f"{trip['name']} hotel")


sagas = Countermand(book_suite, book_room, name="trips", lease=timedelta(minutes=5))
if RELEASE != "removed tool":
    sagas.add(fly)


def thread(name: str) -> RunnableConfig:
    return {"configurable": {"thread_id": name}}


def begin(graph: Any) -> dict[str, str]:
    committed = sagas.report(graph.invoke({"name": "committed"}, thread("committed")))
    assert committed is not None
    sagas.report(committed.id)
    Path("committed").write_text(committed.id)
    graph.invoke({"name": "approval"}, thread("approval"))
    OUTAGE.touch()
    with suppress(CountermandError):
        graph.invoke({"name": "compensating"}, thread("compensating"))
    threading.Thread(target=lambda: graph.invoke({"name": "open"}, thread("open"), durability="sync")).start()
    has_flight.wait()
    return {}


def finish(graph: Any) -> dict[str, str]:
    """Returns the outcomes of the sagas that need a request: their states, or the errors."""

    def resume(name: str, given: object) -> str:
        if not graph.get_state(thread(name)).next and RELEASE == "old":
            return "committed"
        report = sagas.report(graph.invoke(given, thread(name)))
        return report.state if report else "no saga"

    def revoke() -> str:
        report = sagas.revoke(Path("committed").read_text(), by="grace", reason="booked twice")
        return " ".join([report.state, *(residual.message for residual in report.residuals)])

    requests = {
        "open": lambda: resume("open", None),
        "approval": lambda: resume("approval", Command(resume={"decisions": [{"type": "approve"}]})),
        "committed": revoke,
    }
    outcomes: dict[str, str] = {}
    for name, request in requests.items():
        try:
            outcomes[name] = request()
        except CountermandError as error:
            outcomes[name] = f"{type(error).__name__}: {error}"
    return outcomes


if __name__ == "__main__":
    second = "stay" if RELEASE == "renamed node" else "hotel"
    builder = StateGraph(Trip).add_sequence([("flight", flight), (second, hotel)]).add_edge(START, "flight")
    with SqliteSaver.from_conn_string("threads.db") as saver:
        work = begin if sys.argv[1] == "begin" else finish
        print(json.dumps(work(sagas.wrap(builder.compile(saver)))), flush=True)  # noqa: T201
        # Its worker continues the rollbacks.
        sys.stdin.read()
