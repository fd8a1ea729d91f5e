"""The tools that every agent has: they act on the saga itself, or hand over to another agent."""

from collections.abc import Mapping

from pydantic import BaseModel, Field

from countermand.agents.team.definition import Agent, Team
from countermand.saga.model.types import Frozen
from countermand.saga.policy.calls import Caller

TRANSFER = "transfer_to_"
"""``transfer_to_<agent>`` hands the conversation over."""


class Commit(Frozen):
    """Make everything done in this transaction final. Call it once, when the task is complete."""


class Abort(Frozen):
    """Undo everything done in this transaction, in reverse order."""

    reason: str = Field(max_length=500, description="Why, in words for the user.")


class UndoTo(Frozen):
    """Undo the steps after the given one, and continue from there in the same transaction."""

    step_no: int = Field(ge=0, description="The last step to keep; 0 keeps none.")


class KeepOpen(Frozen):
    """Keep this transaction open until the user's next message, then answer. If none comes in time, it is undone."""


class Transfer(Frozen):
    """Hand the conversation over; it continues in the same transaction."""

    note: str = Field(default="", max_length=500, description="What your colleague has to do.")


class HandedOver(Frozen):
    """The agent that continues the conversation."""

    agent: str


BUILTINS: Mapping[str, type[BaseModel]] = {"commit": Commit, "abort": Abort, "undo_to": UndoTo}
"""The tools of every agent."""


def builtins_of(agent: Agent) -> Mapping[str, type[BaseModel]]:
    """The tools with which an agent acts on its saga."""
    return {**BUILTINS, "keep_open": KeepOpen} if agent.keep_open else BUILTINS


def transfers(agent: Agent, team: Team) -> dict[str, str]:
    """The tools with which this agent hands over, with their descriptions."""
    return {f"{TRANSFER}{name}": _describe_handoff(team.agent(name)) for name in agent.handoffs}


def as_caller(agent: Agent) -> Caller:
    """An agent as the guard sees it."""
    return Caller(
        agent.name, (*agent.tools, *builtins_of(agent), *(TRANSFER + name for name in agent.handoffs)), agent.limits
    )


def builtin_args(name: str, agent: Agent) -> type[BaseModel] | None:
    """The arguments of a built-in tool of this agent; None if it has no such tool."""
    if name.removeprefix(TRANSFER) in agent.handoffs and name.startswith(TRANSFER):
        return Transfer
    return builtins_of(agent).get(name)


def _describe_handoff(colleague: Agent) -> str:
    tools = ", ".join(colleague.tools) or "none"
    return f"Hand the conversation over to {colleague.name}, who has these tools: {tools}. The transaction continues."
