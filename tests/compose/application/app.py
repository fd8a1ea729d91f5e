"""A user's graph: a message names a city, and gets a flight, a hotel and a car there."""

import json
import os
import socket
from datetime import timedelta
from itertools import takewhile
from typing import Any
from urllib.request import urlopen

from langchain.tools import ToolException, tool
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import interrupt

from countermand import Countermand, compensable
from countermand.tools import ListedEffect

RELEASE = "first"
TOOL = "book"
PLANNER = "plan"


def provider(action: str, **given: str) -> Any:
    with urlopen(f"{os.environ['PROVIDER_URL']}/{action}", json.dumps(given).encode()) as response:  # noqa: S310
        return json.load(response)


def in_effect() -> list[str]:
    return [booking["key"] for booking in provider("list") if not booking["cancelled"]]


async def list_effects() -> list[ListedEffect]:
    return [ListedEffect(key=key, kind="booking", id=key) for key in in_effect()]


undoable = compensable(
    undo=lambda call: provider("cancel", key=call.key),
    undo_by="key",
    probe=lambda call: call.key if call.key in in_effect() else None,
    probe_by="key",
    alternatives=[],
    idempotent=True,
    lands_within=timedelta(seconds=10),
    visible_within=timedelta(seconds=10),
    list_effects=list_effects,
)


def make_booking(item: str, city: str, idempotency_key: str) -> str:
    """Book a flight, a hotel or a car."""
    booked = provider(
        "book", key=idempotency_key, item=item, city=city, release=RELEASE, tool=TOOL, host=socket.gethostname()
    )
    if booked is None:
        raise ToolException(f"no {item} in {city}")
    return booked


book = undoable(tool(TOOL)(make_booking))


def plan(state: MessagesState) -> dict:
    messages = state["messages"]
    city = messages[0].text
    # Each message of the conversation orders the trip again.
    since_the_user = takewhile(lambda message: message.type != "human", reversed(messages))
    done = sum(message.type == "tool" for message in since_the_user)
    items = ["flight", "hotel", "car"][done : done + 1]
    if items == ["car"] and city.startswith("Ask"):
        interrupt("A car too?")
    calls = [{"name": TOOL, "args": {"item": item, "city": city}, "id": f"call-{len(messages)}"} for item in items]
    return {"messages": [AIMessage("" if calls else "That is all.", tool_calls=calls)]}


builder = StateGraph(MessagesState).add_node(PLANNER, plan).add_node("tools", ToolNode([book]))
builder.add_edge(START, PLANNER).add_conditional_edges(PLANNER, tools_condition).add_edge("tools", PLANNER)
agent = Countermand(name="trips").wrap(builder.compile(), on_interrupt="hold")
