"""A travel agency of two agents, whose tools run on a worker or in the graph, and whose undo can be broken."""

from dataclasses import dataclass, field
from itertools import count
from typing import Any, Literal

from langchain.agents import create_agent
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from pydantic import Field

from countermand import Call, Countermand, FrozenModel, StepContext, ToolRefused, compensable
from countermand.testing import ScriptCall, ScriptedModel, ScriptStep

Bug = Literal["raises", "empty", "wrong key"]


class Wish(FrozenModel):
    item: str
    card_token: str = Field(pattern=r"^\w+$")


class Booking(FrozenModel):
    booking_id: str


@dataclass
class Agency:
    """The far side. ``rows`` has the bookings in effect by their keys, and ``requests`` counts all calls and undos."""

    rows: dict[str, str] = field(default_factory=dict[str, str])
    requests: int = 0
    sold_out: str = "nothing"
    bug: Bug | None = None
    numbers: count[int] = field(default_factory=lambda: count(101))

    def state(self) -> dict[str, str]:
        return self.rows

    def add(self, key: str, item: str) -> Booking:
        self.requests += 1
        if item.startswith(self.sold_out):
            raise ToolRefused("sold out")
        self.rows[key] = item
        return Booking(booking_id=f"bk_{next(self.numbers)}")

    def remove(self, key: str) -> None:
        self.requests += 1
        if self.bug == "raises":
            raise ToolRefused("a typo")
        if self.bug != "empty":
            self.rows.pop(f"{key}:undo" if self.bug == "wrong key" else key, None)

    def plain_tool(self) -> BaseTool:
        def cancel(call: Call) -> None:
            self.remove(call.key)

        @compensable(undo=cancel, undo_by="key", refusals=(ToolRefused,))
        def book(item: str, idempotency_key: str) -> dict[str, str]:
            """Book an item."""
            return self.add(idempotency_key, item).model_dump()

        return book

    def worker_tool(self) -> BaseTool:
        async def cancel(call: Call) -> None:
            self.remove(call.key)

        @compensable(undo=cancel, undo_by="key", idempotent=True, refusals=(ToolRefused,)).on_worker
        @tool(args_schema=Wish)
        async def book(call: StepContext, item: str, card_token: str) -> Booking:  # noqa: ARG001 - part of the schema
            """Book an item."""
            return self.add(call.key, item)

        return book


@tool
def transfer_to_hotels(runtime: ToolRuntime[Any, MessagesState]) -> Command[str]:
    """Hand the customer over to the agent for hotels."""
    done = ToolMessage("Transferred.", name="transfer_to_hotels", tool_call_id=runtime.tool_call_id)
    return Command(goto="hotels", graph=Command.PARENT, update={"messages": [*runtime.state["messages"], done]})


CARD = {"card_token": "tok_visa"}
"""A bundle masks it, and the worker's tool requires a pattern of it."""

SCRIPT = (
    ScriptStep(calls=(ScriptCall(tool="book", args={"item": "flight", **CARD}),)),
    ScriptStep(calls=(ScriptCall(tool="transfer_to_hotels"),)),
    ScriptStep(calls=(ScriptCall(tool="book", args={"item": "hotel for {{book.booking_id}}", **CARD}),)),
    ScriptStep(say="Done."),
)


def two_agents(sagas: Countermand, book: BaseTool, reads: tuple[str, ...] = ("transfer_to_*",)) -> Any:
    """One agent books a flight and hands over; the other books a hotel that refers to the flight's id."""
    model = ScriptedModel(steps=SCRIPT)
    builder = StateGraph(MessagesState)
    builder.add_node("flights", create_agent(model, [book, transfer_to_hotels], name="flights"))
    builder.add_node("hotels", create_agent(model, [book], name="hotels"))
    builder.add_edge(START, "flights")
    return sagas.wrap(builder.compile(InMemorySaver()), reads=reads)
