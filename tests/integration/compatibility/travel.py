# ruff: noqa: ANN401 - graphs and their states have no common type
"""The application whose sagas are frozen. It represents a user's code, which an upgrade of Countermand does not change.

So it imports only public names, and its tools keep their names, parameters and results. Add tools if a release needs
more, but if a test passes only after a change to these, the compatibility promise is broken. Until the first published
release, it follows the changes of Countermand's own names and options.
"""

from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any, NamedTuple

from langchain.agents import create_agent  # pyright: ignore[reportUnknownVariableType]
from langchain_core.messages import AIMessage, BaseMessage
from langchain_core.tools import tool
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.types import interrupt
from typing_extensions import override

from countermand import Call, Countermand, Settings, ToolRefused, compensable, irreversible
from countermand.testing import OfflineModel

CENTURY = timedelta(days=36_500)
"""Every deadline and retention, so that none has passed when a later release runs the tests."""


class Cancellation(NamedTuple):
    item: str
    reference: str | None
    call_key: str
    undo_key: str


@dataclass
class Agency:
    """The provider. ``bookings`` has the item of each idempotency key that is in effect."""

    bookings: dict[str, str] = field(default_factory=dict[str, str])
    cancellations: list[Cancellation] = field(default_factory=list[Cancellation])
    refunds: list[str] = field(default_factory=list[str])
    refuses_to_cancel: str = ""

    def reset(self, bookings: dict[str, str]) -> None:
        self.bookings = dict(bookings)
        self.cancellations = []
        self.refunds = []
        self.refuses_to_cancel = ""

    def keys_of(self, item: str) -> list[str]:
        return [key for key, booked in self.bookings.items() if booked == item]


AGENCY = Agency()


def cancel(call: Call[str]) -> None:
    item = call.args["item"]
    if item == AGENCY.refuses_to_cancel:
        raise ToolRefused(f"the {item} can't be cancelled today")
    AGENCY.bookings.pop(call.key, None)
    AGENCY.cancellations.append(Cancellation(item, call.result_or_none, call.key, call.undo_key))


@compensable(undo=cancel, undo_by="fenced_key")
@tool
def book(item: str, idempotency_key: str) -> str:
    """Book anything but a car."""
    if item == "car":
        raise ToolRefused("no cars left")
    AGENCY.bookings[idempotency_key] = item
    return f"reference of {item}"


@irreversible(approval="never", once_per="{args.item}")
@tool
def refund(item: str) -> str:
    """Pay a customer for an item that was not as promised."""
    AGENCY.refunds.append(item)
    return f"refund {len(AGENCY.refunds)} of {item}"


@tool
def ask(item: str) -> str:
    """Ask the customer about an item."""
    return interrupt(item)


class CallEachWord(OfflineModel):
    """Makes a call for each word of a message, such as ``book:hotel``. The item ``same`` is the thread's first one."""

    @override
    def answer(self, messages: list[BaseMessage]) -> AIMessage:
        asked = max(index for index, message in enumerate(messages) if message.type == "human")
        done = sum(message.type == "tool" for message in messages[asked:])
        words = messages[asked].text.split()[done:]
        if not words:
            return AIMessage("Done.")

        name, item = words[0].split(":")
        if item == "same":
            first_answer = next(message for message in messages if isinstance(message, AIMessage))
            item = first_answer.tool_calls[0]["args"]["item"]
        return AIMessage("", tool_calls=[{"name": name, "args": {"item": item}, "id": f"call-{len(messages)}"}])


def application(settings: Settings | None = None) -> Countermand:
    return Countermand(book, refund, name="travel", resume_within=CENTURY, settings=settings)


def agent_of(sagas: Countermand, checkpointer: BaseCheckpointSaver[Any] | None = None) -> Any:
    graph: Any = create_agent(CallEachWord(), [book, refund, ask], checkpointer=checkpointer)  # pyright: ignore[reportUnknownVariableType]
    return sagas.wrap(graph, on_interrupt="hold", reads=["ask"])


def thread(name: str, **more: str) -> Any:
    return {"configurable": {"thread_id": name, **more}}
