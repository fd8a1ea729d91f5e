"""The graph of ``own_graph.py``, and the saga that its peers write by hand."""

import asyncio
import operator
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, TypedDict

from langchain_core.tools import BaseTool, tool
from langgraph.graph import END, START, StateGraph
from langgraph.pregel import Pregel
from temporalio import activity, workflow
from temporalio.langgraph import graph

if TYPE_CHECKING:
    from countermand import Call


@dataclass
class Mix:
    """What each run does after its four reads, and how long its model takes to answer."""

    writes: int = 1
    model_ms: int = 0


MIX, BOOKINGS = Mix(), Counter[str]()


class State(TypedDict):
    """Plain JSON, which every contender can store."""

    messages: Annotated[list[dict[str, Any]], operator.add]


START_STATE: State = {"messages": [{"role": "user", "content": "A flight to Oslo"}]}


@tool
async def look_up(city: str) -> dict[str, Any]:
    """List offers."""
    return {"offer_id": f"to-{city}", "price": 420}


@tool
async def book(city: str) -> dict[str, Any]:
    """Book a flight."""
    BOOKINGS["made"] += 1
    return {"booking_id": f"{city}-{BOOKINGS['made']}"}


@activity.defn
async def cancel(result: dict[str, Any]) -> None:
    BOOKINGS[f"cancelled {result['booking_id']}"] += 1


async def undo_booking(call: Call) -> None:
    await cancel(call.result)


async def think(state: State) -> State:
    if MIX.model_ms:
        await asyncio.sleep(MIX.model_ms / 1000)
    script = [*["look_up"] * 4, *["book"] * MIX.writes, None]
    return {"messages": [{"role": "assistant", "content": "", "call": script[len(state["messages"]) // 2]}]}


async def _use(write: BaseTool, state: State) -> State:
    chosen = write if state["messages"][-1]["call"] == write.name else look_up
    result = await chosen.ainvoke({"city": "Oslo"})
    return {"messages": [{"role": "tool", "content": "", "tool_call_id": "", "name": chosen.name, "result": result}]}


async def use_tool(state: State) -> State:
    return await _use(book, state)


def tools_node(write: BaseTool) -> Callable[..., Any]:
    """``use_tool``, with another tool for the write."""
    return partial(_use, write)


async def _route(state: State) -> str:
    return "tools" if state["messages"][-1]["call"] else END


def build(
    model: Callable[..., Any], tools: Callable[..., Any], metadata: dict[str, Any] | None = None
) -> StateGraph[State]:
    builder = StateGraph(State).add_node("model", model, metadata=metadata).add_node("tools", tools, metadata=metadata)
    return builder.add_edge(START, "model").add_edge("tools", "model").add_conditional_edges("model", _route)


async def run_or_undo(agent: Pregel[Any, Any, Any, Any], undo: Callable[..., Any]) -> None:
    messages: list[dict[str, Any]] = []
    try:
        async for state in agent.astream(START_STATE, stream_mode="values"):
            messages = state["messages"]
    except BaseException:
        for message in reversed(messages):
            if message.get("name") == book.name:
                await undo(message["result"])
        raise


# Temporal's sandbox would import this module again for each run, which is no fair cost.
@workflow.defn(sandboxed=False)
class HandWrittenSaga:
    """Each node is an activity."""

    @workflow.run
    async def run(self) -> None:
        """Run the graph."""
        undo = partial(workflow.execute_activity, cancel, start_to_close_timeout=timedelta(seconds=10))
        await run_or_undo(graph("agent").compile(), undo)
