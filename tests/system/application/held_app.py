"""Three kinds of agents, whose worker stops at the point that a message names. The provider is a folder.

A message is ``<folder> <point>``. Only a process that runs this module as a program ever stops.
"""

import signal
import sys
import threading
import uuid
from collections.abc import Callable, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any, override

from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from langchain_core.tools import tool

from countermand import Call, Countermand, StepContext, ToolRefused, compensable
from countermand.agents.chat.served_graph import ServedGraph
from tests.support.own_graphs import Scripted

KINDS = ("agent", "supervisor", "deep")


def reach(order: str, point: str) -> None:
    """In the worker that is to be stopped: say that the order's point is reached, and wait for the file ``go``."""
    folder, wanted = order.split()
    if __name__ == "__main__" and wanted == point:
        Path(folder, "held").touch()
        while not Path(folder, "go").exists():
            threading.Event().wait(0.05)


def cancel(call: Call) -> None:
    reach(call.args["order"], "undo")
    for booking in Path(call.args["order"].split(maxsplit=1)[0]).glob(f"*.{call.key.replace('/', '-')}.booked"):
        booking.unlink(missing_ok=True)


def _book(order: str, what: str, key: str) -> str:
    folder, point = order.split()
    Path(folder, f"{what}.{uuid.uuid4().hex}.called").touch()
    if what == "hotel":
        reach(order, "before-effect")
        if point == "undo":
            raise ToolRefused("no rooms left")
    Path(folder, f"{what}.{key.replace('/', '-')}.booked").touch()
    if what == "hotel":
        reach(order, "after-effect")
    return what


# A call is held while a test brings its other orders to their points, which takes long on a busy machine.
@compensable(undo=cancel, undo_by="fenced_key", timeout=timedelta(minutes=5), refusals=())
def book(order: str, what: str, idempotency_key: str) -> str:
    """Book something."""
    return _book(order, what, idempotency_key)


@compensable(undo=cancel, undo_by="fenced_key", approval="always", refusals=())
def book_approved(order: str, what: str, idempotency_key: str) -> str:
    """Book something dear."""
    return _book(order, what, idempotency_key)


def _find(call: Call) -> str | None:
    folder = Path(call.args["order"].split(maxsplit=1)[0])
    what = call.args["what"]
    return what if any(folder.glob(f"{what}.*.booked")) else None


@compensable(
    undo=cancel, probe=_find, lands_within=timedelta(seconds=10), visible_within=timedelta(seconds=10), refusals=()
)
def book_probed(order: str, what: str, call: StepContext) -> str:
    """Book something at a provider without keys."""
    reach(order, "probed") if (booked := _book(order, what, call.key)) == "hotel" else None
    return booked


@tool
def notify(order: str) -> str:
    """An undeclared tool, which may have an effect."""
    Path(order.split(maxsplit=1)[0], f"{uuid.uuid4().hex}.notified").touch()
    reach(order, "undeclared")
    return "sent"


class Planner(Scripted):
    """Makes the calls that its ``plan`` gives for the user's message, one list of calls for each answer."""

    plan: Callable[[str], Sequence[Sequence[tuple[str, dict[str, str]]]]]
    script: Sequence[str] = ()

    @override
    def _generate(self, messages: list[BaseMessage], *args: object, **kwargs: object) -> ChatResult:
        text = next(message.text for message in messages if isinstance(message, HumanMessage))
        answers, plan = sum(isinstance(message, AIMessage) for message in messages), self.plan(text)
        if answers == len(plan) and "hotel" in text.partition(":")[0]:
            reach(text.partition(":")[2], "model")
            reach(text.partition(":")[2], "after-undeclared")
        wanted = plan[answers] if answers < len(plan) else ()
        # A model gives its calls new ids whenever it is asked.
        calls = [{"name": name, "args": given, "id": uuid.uuid4().hex} for name, given in wanted]
        return ChatResult(generations=[ChatGeneration(message=AIMessage("" if calls else "Done.", tool_calls=calls))])


def _bookings(text: str) -> list[list[tuple[str, dict[str, str]]]]:
    wishes, _, order = text.partition(":")
    point = order.split()[1]
    name = {"approval": "book_approved", "probed": "book_probed"}.get(point, "book")
    plan = [[(name if what == "hotel" else "book", {"order": order, "what": what})] for what in wishes.split()]
    return [*plan, [("notify", {"order": order})]] if "undeclared" in point and "hotel" in wishes else plan


def _delegating(name: str, **more: str) -> Planner:
    def plan(text: str) -> list[list[tuple[str, dict[str, str]]]]:
        wishes, _, order = text.partition(":")
        return [[(name, {"description": f"{what}:{order}", **more}) for what in wishes.split()]]

    return Planner(plan=plan)


def serve_all(sagas: Countermand) -> dict[str, ServedGraph]:
    tools = [book, book_approved, book_probed, notify]
    clerk: Any = create_agent(Planner(plan=_bookings), tools)

    @tool
    def ask_clerk(description: str) -> str:
        """Let a clerk book something."""
        return clerk.invoke({"messages": [description]})["messages"][-1].text

    graphs: dict[str, Any] = {
        "agent": clerk,
        "supervisor": create_agent(_delegating("ask_clerk"), [ask_clerk]),
        "deep": create_deep_agent(
            _delegating("task", subagent_type="clerk"),
            subagents=[{"name": "clerk", "description": "Books.", "runnable": clerk}],
        ),
    }
    return {kind: sagas.serve(sagas.wrap(graphs[kind], reads=["ask_clerk", "task"]), name=kind) for kind in KINDS}


if __name__ == "__main__":
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    with Countermand(name=sys.argv[1]) as application:
        serve_all(application)
        signal.sigwait([signal.SIGTERM])
