"""The parts of a graph whose nodes are agents that hand one conversation over to each other.

A handoff is a tool that ends its agent's run, and an edge that then goes to the agent which the tool has named. A
handoff that can't end the run, because its message has other calls, returns an error.
"""

from collections.abc import Mapping, Sequence
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.tools import BaseTool, tool
from langgraph.graph import END

HANDOFF_DESTINATION = "__handoff_destination"
"""The entry of a tool's metadata that marks it as a handoff, as in ``langgraph-swarm``. Countermand reads it too."""

HANDOFF_TOOLS = "handoff_tools"
"""The entry of a handoff's metadata with the names of the other agent's tools."""

_TRANSFER = "transfer_to_"


def handoff(agent: str, tools: Sequence[str]) -> BaseTool:
    """Return the tool ``transfer_to_<agent>``, with which a model hands the conversation over.

    Args:
        agent: The name of the other agent's node.
        tools: The names of its tools, by which a model chooses between its colleagues.
    """
    listed = ", ".join(tools) or "none"
    description = (
        f"Hand the conversation over to {agent}, who has these tools: {listed}. The transaction continues. "
        "Call no other tool in the same message."
    )

    @tool(f"{_TRANSFER}{agent}", description=description, return_direct=True)
    def transfer() -> dict[str, str]:
        # The next agent reads this result. With only its name in it, a small model waits for that agent to act.
        return {"agent": agent, "next": f"You are {agent} now. Continue the task with your own tools."}

    transfer.metadata = {HANDOFF_DESTINATION: agent, HANDOFF_TOOLS: list(tools)}
    return transfer


def next_agent(state: Mapping[str, Any]) -> str:
    """The conditional edge after an agent: to the agent that it has handed over to, or else to the end.

    Args:
        state: The graph's state, which has ``messages``.
    """
    for message in reversed(state["messages"]):
        if not isinstance(message, ToolMessage):
            break
        name = message.name or ""
        if name.startswith(_TRANSFER) and message.status == "success":
            return name.removeprefix(_TRANSFER)
    return END
