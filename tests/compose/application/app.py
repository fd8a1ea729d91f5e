# pyright: basic
"""A user's graph: a message names a city, and gets a flight, a hotel and a car there."""

import json
import os
import socket
from datetime import timedelta
from typing import Any
from urllib.request import urlopen

from langchain.tools import ToolException, tool
from langchain_core.messages import AIMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition

from countermand import Countermand, Guarantees, Monitoring, compensable
from countermand.tools import ListedEffect

RELEASE = "first"


def provider(action: str, **given: str) -> Any:
    with urlopen(f"{os.environ['PROVIDER_URL']}/{action}", json.dumps(given).encode()) as response:  # noqa: S310
        return json.load(response)


def in_effect() -> list[str]:
    return [booking["key"] for booking in provider("list") if not booking["cancelled"]]


async def list_effects() -> list[ListedEffect]:
    return [ListedEffect(key=key, kind="booking", id=key) for key in in_effect()]


@compensable(
    undo=lambda key: provider("cancel", key=key),
    probe=lambda key: key if key in in_effect() else None,
    alternatives=[],
    guarantees=Guarantees(idempotent=True, late_calls_within=timedelta(seconds=10)),
    monitoring=Monitoring(list_effects=list_effects),
)
@tool
def book(item: str, city: str, idempotency_key: str) -> str:
    """Book a flight, a hotel or a car."""
    booked = provider("book", key=idempotency_key, item=item, city=city, release=RELEASE, host=socket.gethostname())
    if booked is None:
        raise ToolException(f"no {item} in {city}")
    return booked


def plan(state: MessagesState) -> dict:
    city, done = state["messages"][0].text, len(state["messages"]) // 2
    items = ["flight", "hotel", "car"][done : done + 1]
    calls = [{"name": "book", "args": {"item": item, "city": city}, "id": item} for item in items]
    return {"messages": [AIMessage("" if calls else "That is all.", tool_calls=calls)]}


builder = StateGraph(MessagesState).add_node(plan).add_node("tools", ToolNode([book]))
builder.add_edge(START, "plan").add_conditional_edges("plan", tools_condition).add_edge("tools", "plan")
agent = Countermand(name="trips").wrap(builder.compile())
