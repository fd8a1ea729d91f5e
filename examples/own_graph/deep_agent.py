# pyright: basic
"""A ``deepagents`` agent. The calls of its subagent are steps of the same saga."""

import travel
from deepagents import create_deep_agent
from langchain_core.messages import HumanMessage
from langchain_core.tools import ToolException
from langgraph.checkpoint.memory import InMemorySaver

from countermand import Countermand, SagaRolledBack, compensable


@compensable(undo=lambda call: travel.cancel("u42", call.result["booking_id"]), refusals=[ToolException])
def book(kind: str) -> dict:
    """Book a flight, a hotel or a car."""
    return travel.book("u42", kind, "Oslo")


sagas = Countermand(book)


delegate = ("task", {"subagent_type": "hotels", "description": "A hotel in Oslo"})
hotels = travel.Scripted(script=[("book", {"kind": "hotel"})])
agent = create_deep_agent(
    travel.Scripted(script=[("book", {"kind": "flight"}), delegate, ("book", {"kind": "car"})]),
    [book],
    subagents=[{"name": "hotels", "description": "Books hotels.", "system_prompt": "Book.", "model": hotels}],
    checkpointer=InMemorySaver(),
)
# The tool "task" only starts the subagent, and has no effect of its own.
agent = sagas.wrap(agent, reads=["task"])

if __name__ == "__main__":
    try:
        agent.invoke({"messages": [HumanMessage("A trip to Oslo")]}, {"configurable": {"thread_id": "1"}})
    except SagaRolledBack as rolled_back:
        print(f"{rolled_back.report.state}: {rolled_back.message}")
    travel.show()
