# pyright: basic
"""A graph with a ``ToolNode`` and a checkpointer. One saga spans the interrupts at which the user confirms."""

import asyncio
from typing import Any

import travel
from langchain.tools import tool
from langchain_core.runnables import RunnableConfig
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, interrupt

from countermand import Countermand, Principal, SagaRolledBack, compensable

sagas = Countermand()
cancellable = compensable(
    undo=lambda call: travel.cancel(str(call.principal.user), call.result["booking_id"]), refusals=[ToolException]
)


@cancellable
@tool
def book_flight(city: str, config: RunnableConfig) -> dict:
    """Book a flight."""
    return travel.book(config.get("configurable", {})["user_id"], "flight", city)


@cancellable
@tool
def book_hotel(city: str, config: RunnableConfig) -> dict:
    """Book a hotel."""
    return travel.book(config.get("configurable", {})["user_id"], "hotel", city)


@cancellable
@tool
def book_car(city: str, config: RunnableConfig) -> dict:
    """Book a car."""
    return travel.book(config.get("configurable", {})["user_id"], "car", city)


async def assistant(state: MessagesState) -> dict:
    return {"messages": [await travel.Scripted(script=travel.TRIP).ainvoke(state["messages"])]}


def confirm(state: MessagesState) -> Command:
    return Command(goto="tools" if interrupt(state["messages"][-1]) else END)


builder = StateGraph(MessagesState).add_node(assistant).add_node(confirm)
builder.add_node("tools", ToolNode([book_flight, book_hotel, book_car], handle_tool_errors=True))
builder.add_edge(START, "assistant").add_edge("tools", "assistant")
builder.add_conditional_edges("assistant", tools_condition, {"tools": "confirm", END: END})
graph = sagas.wrap(builder.compile(checkpointer=InMemorySaver()), principal=Principal(user="u42"))


async def main() -> None:
    given: Any = {"messages": ["Flight, hotel and car in Oslo"]}
    while given:
        async for update in graph.astream(given, {"configurable": {"thread_id": "1", "user_id": "u42"}}):
            given = Command(resume={update["__interrupt__"][0].id: True}) if "__interrupt__" in update else None


if __name__ == "__main__":
    try:
        asyncio.run(main())
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
    travel.show()
