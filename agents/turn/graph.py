"""The graph of agents: think, run the tool calls, and think again, until the turn ends.

Its nodes run in the workflow, and schedule activities themselves. So it does not need Temporal's LangGraph plugin, of
which a worker can have only one: that one is left to the user's graphs.
"""

from typing import Annotated, Literal, TypedDict

from langchain_core.messages import AIMessage, AnyMessage
from langgraph.graph import END, START, StateGraph  # pyright: ignore[reportMissingTypeStubs] - typed, without py.typed
from langgraph.runtime import Runtime
from langgraph.types import Command

from countermand.agents.team.definition import Team
from countermand.agents.turn.turn import Turn


def _extend(left: list[AnyMessage], right: list[AnyMessage]) -> list[AnyMessage]:
    return [*left, *right]


class TurnState(TypedDict):
    """The messages of this turn, and the active agent; earlier messages are known by reference."""

    messages: Annotated[list[AnyMessage], _extend]
    active: str


def draw_handoffs(team: Team) -> str:
    """Draw in Mermaid which agent may hand over to which. The graph that runs, ``GRAPH``, is the same for all teams."""
    drawing = StateGraph(TurnState, context_schema=Turn)
    for agent in team.agents:
        drawing.add_node(agent.name, _agent, destinations=(*agent.handoffs, END))
    drawing.add_edge(START, team.entry.name)
    return drawing.compile().get_graph().draw_mermaid()


async def _agent(state: TurnState, runtime: Runtime[Turn]) -> Command[Literal["tools", "remind"]]:
    answer = await runtime.context.think(state["active"], state["messages"][1:])
    return Command(goto="tools" if answer.tool_calls else "remind", update={"messages": [answer]})


async def _tools(state: TurnState, runtime: Runtime[Turn]) -> Command[Literal["agent"]]:
    last = state["messages"][-1]
    calls = last if isinstance(last, AIMessage) else AIMessage("")
    answers, active = await runtime.context.run_calls(state["active"], calls)
    return Command(goto="agent", update={"messages": answers, "active": active})


async def _remind(state: TurnState, runtime: Runtime[Turn]) -> Command[Literal["agent"]]:  # noqa: ARG001 - a node takes its state
    reminder = runtime.context.reminder()
    return Command(goto="agent", update={"messages": [reminder]}) if reminder else Command()


GRAPH = (
    StateGraph(TurnState, context_schema=Turn)
    .add_node("agent", _agent)
    .add_node("tools", _tools)
    .add_node("remind", _remind)
    .add_edge(START, "agent")
    .compile()
)
